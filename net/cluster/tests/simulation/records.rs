//! The records of a simulated node: one key and one lock in each of a few slots, a log, and links
//! that pull it.
//!
//! This takes the place of the engine and of replication, which have their own simulator. It makes
//! no decision about the topology: `threads` executes the steps of the shipped state machines on
//! it, so that a mistake in them becomes a lost or an old value.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringcache_cluster::duties::{FollowerLink, Followers, LogPosition, MoveReply, MoveRequest};
use ringcache_cluster::{Assignment, NodeId, SlotRange, Time, WriteRule};

use crate::locks::clients::LockRequest;
use crate::locks::records::LockRecord;

/// The slots that have a key.
pub const SLOTS_WITH_KEY: [u16; 6] = [0, 3_000, 6_000, 9_000, 12_000, 16_383];
pub const KEYS: usize = SLOTS_WITH_KEY.len();
/// Entries of one message on a link without a limit, so that a full copy takes a while.
const BATCH: usize = 8;
/// A silent link shows a lag after the first time, and is closed after the second.
const LINK_SILENCE: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(2)];

/// One entry of a log. `id` is unique, so two logs with the same entry at the same position are
/// equal up to there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    id: u64,
    change: Change,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// Only advances the position.
    Nothing,
    /// A key and its version.
    Value(usize, u64),
    Lock(usize, LockRecord),
    /// Removes the key and the lock of a slot.
    Clear(usize),
}

impl Entry {
    /// Converts the end of a lock, because each process has its own clock.
    fn convert(self, convert: fn(LockRecord, Time) -> LockRecord, now: Time) -> Self {
        match self.change {
            Change::Lock(key, lock) => {
                Self { change: Change::Lock(key, convert(lock, now)), ..self }
            }
            _ => self,
        }
    }
}

/// The records in a memory file.
#[derive(Clone, Default)]
pub struct SavedLog {
    entries: Vec<Entry>,
    pub lacks_locks: bool,
}

impl SavedLog {
    /// The next process has no memory for the locks.
    pub fn drop_locks(&mut self) {
        let locks = self.entries.iter_mut().filter(|it| matches!(it.change, Change::Lock(..)));
        locks.for_each(|entry| entry.change = Change::Nothing);
        self.lacks_locks = true;
    }
}

/// Messages on the connections between two nodes.
#[derive(Clone, Debug)]
pub enum DataMessage {
    /// A replica confirms its log and asks for more.
    Pull {
        session: u64,
        length: usize,
        last: u64,
    },
    /// The entries after `previous`. The first ones may have arrived before.
    Append {
        session: u64,
        previous: u64,
        entries: Vec<Entry>,
    },
    /// The replica's log has entries that the primary's log lacks: it must start again, with
    /// nothing.
    Reset {
        session: u64,
    },
    /// The target of a move confirms what it has of the source's log, and asks for the values.
    Fetch {
        copy: u64,
        length: Option<usize>,
    },
    /// The source's values. Its log may have shrunk if `session` has changed.
    Fetched {
        copy: u64,
        session: u64,
        length: usize,
        versions: [u64; KEYS],
        locks: Vec<(usize, LockRecord)>,
    },
    Ask {
        number: u64,
        request: MoveRequest,
    },
    Reply {
        number: u64,
        reply: MoveReply,
    },
}

#[derive(Clone, Copy)]
struct Follower {
    session: u64,
    length: usize,
    /// Whether its full copy is complete.
    is_following: bool,
    heard_at: Time,
    /// How much of the log a limited link has carried, and when.
    carried: (usize, Time),
    round_trip: Duration,
}

/// The path from another node.
#[derive(Clone, Copy)]
pub struct DataPath {
    pub round_trip: Duration,
    /// The time that each entry takes. `None`: the link has no limit.
    pub entry_time: Option<Duration>,
}

/// A write that is not replicated yet.
pub struct PendingWrite {
    pub key: usize,
    pub version: u64,
    pub at: Time,
    length: usize,
}

pub struct Records {
    me: NodeId,
    log: Vec<(Entry, Time)>,
    pub versions: [u64; KEYS],
    pub locks: BTreeMap<usize, LockRecord>,
    /// The node that this one follows.
    primary: Option<NodeId>,
    /// Changes whenever the log of this node may shrink, so that late messages have no effect.
    session: u64,
    last_id: u64,
    followers: BTreeMap<NodeId, Follower>,
    /// Counted replicas that were refused a full copy.
    diverged: BTreeSet<NodeId>,
    pub pending: Vec<PendingWrite>,
    /// Requests whose answers wait for the replicas, each with the length that their logs need.
    pub pending_locks: Vec<(LockRequest, usize)>,
    pub rule: WriteRule,
}

/// Positions begin at 1.
pub fn position(length: usize) -> LogPosition {
    length as u64 + 1
}

pub fn keys_in(slots: SlotRange) -> impl Iterator<Item = usize> {
    (0..KEYS).filter(move |key| slots.contains(SLOTS_WITH_KEY[*key]))
}

impl Records {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            log: vec![],
            versions: [0; KEYS],
            locks: BTreeMap::new(),
            primary: None,
            session: 0,
            last_id: me.0 << 24,
            followers: BTreeMap::new(),
            diverged: BTreeSet::new(),
            pending: vec![],
            pending_locks: vec![],
            rule: WriteRule::default(),
        }
    }

    pub fn save(&self, now: Time) -> SavedLog {
        let entries = self.log.iter().map(|(entry, _)| entry.convert(LockRecord::sent, now));
        SavedLog { entries: entries.collect(), lacks_locks: false }
    }

    /// Replaces all records.
    pub fn load(&mut self, saved: SavedLog, now: Time) {
        (self.log, self.versions, self.locks) = (vec![], [0; KEYS], BTreeMap::new());
        self.append_received(saved.entries, now);
    }

    pub fn is_primary(&self) -> bool {
        self.primary.is_none()
    }

    pub fn position(&self) -> LogPosition {
        position(self.log.len())
    }

    /// The position of this node's link to a primary. `None` without one, or if the logs differ.
    pub fn position_behind(&self, primary: &Self) -> Option<LogPosition> {
        let same = self.log.len().checked_sub(1).and_then(|at| primary.log.get(at));
        let is_prefix = same.map_or(0, |(entry, _)| entry.id) == self.last();
        (self.primary == Some(primary.me) && is_prefix).then(|| self.position())
    }

    /// A position that no follower has reached yet.
    pub fn new_position(&mut self, now: Time) -> LogPosition {
        if self.is_primary() {
            self.change(Change::Nothing, now);
        }
        self.position()
    }

    pub fn write(&mut self, key: usize, version: u64, now: Time) {
        self.change(Change::Value(key, version), now);
        self.pending.push(PendingWrite { key, version, at: now, length: self.log.len() });
    }

    /// `waiting` is the request, if its answer must wait for the replicas.
    pub fn write_lock(
        &mut self,
        key: usize,
        lock: LockRecord,
        waiting: Option<LockRequest>,
        now: Time,
    ) {
        self.change(Change::Lock(key, lock), now);
        self.pending_locks.extend(waiting.map(|request| (request, self.log.len())));
    }

    /// Installs the values of another primary: the newer version wins.
    pub fn install(&mut self, slots: SlotRange, versions: [u64; KEYS], now: Time) {
        for key in keys_in(slots) {
            if self.is_primary() && versions[key] > self.versions[key] {
                self.change(Change::Value(key, versions[key]), now);
            }
        }
    }

    /// Installs the locks of another primary: the newer version wins.
    pub fn install_locks(&mut self, slots: SlotRange, locks: Vec<(usize, LockRecord)>, now: Time) {
        for (key, lock) in locks {
            let is_newer = self.locks.get(&key).is_none_or(|own| own.version < lock.version);
            if self.is_primary() && slots.contains(SLOTS_WITH_KEY[key]) && is_newer {
                self.change(Change::Lock(key, lock.received(now)), now);
            }
        }
    }

    pub fn clear(&mut self, slots: SlotRange, now: Time) {
        if self.is_primary() {
            keys_in(slots).for_each(|key| self.change(Change::Clear(key), now));
        }
    }

    pub fn free(&mut self, slots: SlotRange, now: Time) {
        if keys_in(slots).any(|key| self.versions[key] != 0 || self.locks.contains_key(&key)) {
            self.clear(slots, now);
        }
    }

    fn change(&mut self, change: Change, now: Time) {
        self.last_id += 1;
        self.append(Entry { id: self.last_id, change }, now);
    }

    fn append(&mut self, entry: Entry, now: Time) {
        match entry.change {
            Change::Nothing => {}
            Change::Value(key, version) => self.versions[key] = version,
            Change::Lock(key, lock) => _ = self.locks.insert(key, lock),
            Change::Clear(key) => {
                self.versions[key] = 0;
                self.locks.remove(&key);
            }
        }
        self.log.push((entry, now));
    }

    fn append_received(&mut self, entries: Vec<Entry>, now: Time) {
        for entry in entries {
            self.append(entry.convert(LockRecord::received, now), now);
        }
    }

    fn last(&self) -> u64 {
        self.log.last().map_or(0, |(entry, _)| entry.id)
    }

    /// Closes all links. A deposed primary answers its pending writes with "in doubt".
    pub fn set_role(&mut self, role: &Assignment) {
        let primary = match role {
            Assignment::Primary => None,
            Assignment::Replica(primary, _) => Some(*primary),
        };
        if std::mem::replace(&mut self.primary, primary) != primary {
            self.session += 1;
            self.followers.clear();
            self.diverged.clear();
            self.doubt_waiting_writes();
        }
    }

    pub fn doubt_waiting_writes(&mut self) {
        self.pending.clear();
        self.pending_locks.clear();
    }

    /// The number of followers that have confirmed a write.
    pub fn copies(&self, write: &PendingWrite) -> usize {
        self.followers.values().filter(|follower| follower.length >= write.length).count()
    }

    /// The length of the log that is replicated by the node's rule.
    fn confirmed_length(&self) -> usize {
        let WriteRule { replicas: Some(counted), refuses: false, .. } = &self.rule else {
            return 0;
        };
        let length = |id: &NodeId| self.followers.get(id).map_or(0, |follower| follower.length);
        counted.iter().map(length).min().unwrap_or(self.log.len())
    }

    /// Removes the writes that every counted replica has.
    pub fn take_replicated(&mut self) -> Vec<PendingWrite> {
        let confirmed = self.confirmed_length();
        self.pending.extract_if(.., |write| write.length <= confirmed).collect()
    }

    /// Removes the requests whose locks every counted replica has.
    pub fn take_replicated_locks(&mut self) -> Vec<LockRequest> {
        let confirmed = self.confirmed_length();
        let replicated = self.pending_locks.extract_if(.., |(_, length)| *length <= confirmed);
        replicated.map(|(request, _)| request).collect()
    }

    pub fn followers(&self, now: Time) -> Followers {
        let links = self.followers.iter().filter_map(|(node, follower)| {
            let silence = now - follower.heard_at;
            let unconfirmed = self.log.get(follower.length).map(|(_, at)| now - *at);
            let lag = silence.saturating_sub(LINK_SILENCE[0]).max(unconfirmed.unwrap_or_default());
            let lag = if follower.is_following { lag } else { Duration::MAX };
            let round_trip = Some(follower.round_trip);
            let position = position(follower.length);
            let link = FollowerLink { position, progress: position, lag, round_trip };
            (silence < LINK_SILENCE[1]).then_some(((*node, 0), link))
        });
        Followers { shards: 1, links: links.collect(), diverged: self.diverged.clone() }
    }

    /// The request of a replica to its primary.
    pub fn pull(&self) -> Option<(NodeId, DataMessage)> {
        let (session, length, last) = (self.session, self.log.len(), self.last());
        Some((self.primary?, DataMessage::Pull { session, length, last }))
    }

    /// Handles a message of a link, and returns the answer.
    pub fn receive(
        &mut self,
        (from, path): (NodeId, DataPath),
        message: DataMessage,
        now: Time,
    ) -> Option<DataMessage> {
        let is_current = |session| self.primary == Some(from) && session == self.session;
        match message {
            DataMessage::Pull { session, length, last } if self.is_primary() => {
                self.answer_pull((from, path), session, length, last, now)
            }
            DataMessage::Append { session, previous, mut entries } if is_current(session) => {
                let ids = [previous].into_iter().chain(entries.iter().map(|entry| entry.id));
                let known = ids.take(entries.len()).position(|id| id == self.last())?;
                self.append_received(entries.split_off(known), now);
                self.pull().map(|(_, pull)| pull)
            }
            DataMessage::Reset { session } if is_current(session) => {
                self.load(SavedLog::default(), now);
                self.session += 1;
                None
            }
            DataMessage::Fetch { copy, length } if self.is_primary() => {
                // The confirmations of a target do not count for a replica with the same id.
                let is_replica = self.rule.replicas.as_ref().is_none_or(|all| all.contains(&from));
                if let Some(length) = length.filter(|_| !is_replica) {
                    self.confirm((from, path), copy, length, now).is_following = true;
                }
                let (session, length, versions) = (self.session, self.log.len(), self.versions);
                let locks = self.locks.iter().map(|(key, it)| (*key, it.sent(now))).collect();
                Some(DataMessage::Fetched { copy, session, length, versions, locks })
            }
            _ => None,
        }
    }

    /// A replica that has diverged gets no full copy while it is counted.
    fn answer_pull(
        &mut self,
        (from, path): (NodeId, DataPath),
        session: u64,
        length: usize,
        last: u64,
        now: Time,
    ) -> Option<DataMessage> {
        let counted = self.rule.replicas.as_ref().filter(|_| from != self.me)?;
        if length > 0 && self.log.get(length - 1).is_none_or(|(entry, _)| entry.id != last) {
            self.diverged.insert(from);
            return (!counted.contains(&from)).then_some(DataMessage::Reset { session });
        }
        self.diverged.remove(&from);
        let written = self.log.len();
        let follower = self.confirm((from, path), session, length, now);
        let end = path.entry_time.map_or(length + BATCH, |time| follower.carry(time, written, now));
        follower.is_following |= end >= written && follower.session == session;
        let batch = self.log[length..].iter().take(end.saturating_sub(length));
        let entries: Vec<_> = batch.map(|(it, _)| it.convert(LockRecord::sent, now)).collect();
        (!entries.is_empty()).then_some(DataMessage::Append { session, previous: last, entries })
    }

    /// A number for a copy from another primary, above those of all earlier links of this node.
    pub fn new_link(&mut self) -> u64 {
        self.session += u64::from(self.is_primary());
        self.session
    }

    fn confirm(
        &mut self,
        (from, DataPath { round_trip, .. }): (NodeId, DataPath),
        session: u64,
        length: usize,
        now: Time,
    ) -> &mut Follower {
        let (is_following, carried) = (false, (length, now));
        let new = Follower { session, length, is_following, heard_at: now, carried, round_trip };
        let known = self.followers.entry(from).or_insert(new);
        if known.session < session {
            *known = new;
        } else if known.session == session && known.length <= length {
            (known.length, known.heard_at, known.round_trip) = (length, now, round_trip);
        }
        known
    }
}

impl Follower {
    /// Returns how much of the log the link has carried by now. A pause earns no credit.
    fn carry(&mut self, entry_time: Duration, written: usize, now: Time) -> usize {
        let (length, at) = self.carried;
        let count = (now - at).min(LINK_SILENCE[0]).div_duration_f64(entry_time) as usize;
        if count > 0 {
            self.carried = (written.min(length.max(self.length) + count), now);
        }
        self.carried.0
    }
}
