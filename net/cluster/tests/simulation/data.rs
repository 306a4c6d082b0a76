//! The data of a simulated node: one key in each of a few slots, a log, and replication by pulling.
//!
//! This replaces the crates that store and replicate records. It follows the rules of section 4
//! (in-sync set), section 6 (failover) and section 7 (hand-overs), so that a mistake in the
//! topology becomes a lost or an old value.

use std::collections::BTreeMap;
use std::time::Duration;

use ringcache_cluster::{ClusterNode, HandoverToken, NodeId, SlotRange, Time, Topology, Transfer};

/// The slots that have a key.
pub const SLOTS_WITH_KEY: [u16; 6] = [0, 3_000, 6_000, 9_000, 12_000, 16_383];
const KEYS: usize = SLOTS_WITH_KEY.len();
/// Entries of one message, so that a full copy takes a while.
const BATCH: usize = 2;
/// A replica that is silent for this time leaves the in-sync set.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(500);

/// One entry of a log. `id` is unique, so two logs with the same entry at the same position are
/// equal up to there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    id: u64,
    key: usize,
    /// Version of the value, or 0 if the entry removes the key.
    version: u64,
}

/// Messages between the data of two nodes.
#[derive(Clone, Debug)]
pub enum DataMessage {
    /// A replica confirms its log and asks for more.
    Pull { session: u64, position: usize, last: u64 },
    /// The entries after `previous`.
    Append { session: u64, previous: u64, entries: Vec<Entry> },
    /// The replica's log has entries that the primary's log lacks: it must start again, with
    /// nothing.
    Reset { session: u64 },
    /// The target of a hand-over asks the source for its values, and to stop serving.
    Fetch { token: HandoverToken },
    /// The source's last values: it has stopped serving the slots.
    Fetched { token: HandoverToken, versions: [u64; KEYS] },
}

struct Follower {
    session: u64,
    position: usize,
    heard_at: Time,
}

/// A write that the client has not got an answer for, or that is not replicated yet.
pub struct PendingWrite {
    pub key: usize,
    pub version: u64,
    position: usize,
}

/// Slots that this primary receives.
struct Import {
    token: HandoverToken,
    range: SlotRange,
    source: Option<NodeId>,
    is_complete: bool,
}

pub struct Data {
    me: NodeId,
    log: Vec<Entry>,
    versions: [u64; KEYS],
    primary: Option<NodeId>,
    /// Changes whenever the log of this replica may shrink, so that late messages have no effect.
    session: u64,
    followers: BTreeMap<NodeId, Follower>,
    pending: Vec<PendingWrite>,
    import: Option<Import>,
}

impl Data {
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            log: vec![],
            versions: [0; KEYS],
            primary: None,
            session: 0,
            followers: BTreeMap::new(),
            pending: vec![],
            import: None,
        }
    }

    pub fn read(&self, key: usize) -> u64 {
        self.versions[key]
    }

    pub fn write(&mut self, key: usize, version: u64) {
        self.append(Entry { id: version, key, version });
        self.pending.push(PendingWrite { key, version, position: self.log.len() });
    }

    fn append(&mut self, entry: Entry) {
        self.versions[entry.key] = entry.version;
        self.log.push(entry);
    }

    fn last(&self) -> u64 {
        self.log.last().map_or(0, |entry| entry.id)
    }

    /// Changes roles as the topology says. A deposed primary answers its pending writes with "in
    /// doubt".
    pub fn apply(&mut self, topology: &Topology) {
        let primary = topology.group_of(self.me).map(|group| group.primary);
        if primary != self.primary {
            self.primary = primary;
            self.session += 1;
            self.followers.clear();
            self.pending.clear();
        }
    }

    /// Confirms entries up to the position that every counted replica has.
    pub fn take_replicated(&mut self, node: &ClusterNode) -> Vec<PendingWrite> {
        if self.primary != Some(self.me) {
            return vec![];
        }
        let confirmed = self.confirmed(node);
        self.pending.extract_if(.., |write| write.position <= confirmed).collect()
    }

    fn confirmed(&self, node: &ClusterNode) -> usize {
        let position = |id: &NodeId| self.followers.get(id).map_or(0, |follower| follower.position);
        node.counted_replicas().iter().map(position).min().unwrap_or(self.log.len())
    }

    /// Runs the periodic work of a primary or replica. `id` is a number that no entry has.
    pub fn tick(
        &mut self,
        node: &mut ClusterNode,
        now: Time,
        id: &mut u64,
    ) -> Vec<(NodeId, DataMessage)> {
        node.report_position(self.log.len() as u64);
        let Some(topology) = node.topology().cloned() else { return vec![] };
        match self.primary {
            Some(primary) if primary == self.me => {
                self.adjust_in_sync_set(node, &topology, now);
                self.hand_over_role(node, &topology, now);
                self.import(node, &topology, now, id)
            }
            Some(primary) => {
                let (session, position, last) = (self.session, self.log.len(), self.last());
                vec![(primary, DataMessage::Pull { session, position, last })]
            }
            None => vec![],
        }
    }

    fn adjust_in_sync_set(&mut self, node: &mut ClusterNode, topology: &Topology, now: Time) {
        let Some(group) = topology.group_of(self.me) else { return };
        for replica in &group.replicas {
            let follower = self.followers.entry(*replica);
            let follower = follower.or_insert(Follower { session: 0, position: 0, heard_at: now });
            let is_live = now.saturating_sub(follower.heard_at) < REPLICA_TIMEOUT;
            let is_complete = follower.session > 0 && follower.position == self.log.len();
            let mut wanted = group.in_sync.clone();
            let has_changed = match wanted.contains(replica) {
                true => !is_live && wanted.remove(replica),
                false => is_live && is_complete && wanted.insert(*replica),
            };
            if has_changed {
                node.request_in_sync(wanted, now);
            }
        }
    }

    /// The primary fences itself and waits until all replicas have everything.
    fn hand_over_role(&mut self, node: &mut ClusterNode, topology: &Topology, now: Time) {
        for handover in &topology.handovers {
            let Transfer::Role { group, .. } = handover.transfer else { continue };
            let Some(token) = topology.token(handover) else { continue };
            let is_mine = topology.group(group).is_some_and(|group| group.primary == self.me);
            if is_mine && node.fence(token, now) && self.confirmed(node) == self.log.len() {
                node.report_ready(token, now);
            }
        }
    }

    fn import(
        &mut self,
        node: &mut ClusterNode,
        topology: &Topology,
        now: Time,
        id: &mut u64,
    ) -> Vec<(NodeId, DataMessage)> {
        let mine = topology.group_of(self.me).map(|group| group.id);
        let current = topology.handovers.iter().find_map(|handover| match handover.transfer {
            Transfer::Slots { range, source, target, .. } if Some(target) == mine => {
                let source = source.and_then(|id| topology.group(id)).map(|group| group.primary);
                Some(Import {
                    token: topology.token(handover)?,
                    range,
                    source,
                    is_complete: source.is_none(),
                })
            }
            _ => None,
        });
        if current.as_ref().map(|import| import.token)
            != self.import.as_ref().map(|import| import.token)
        {
            // Leftovers of an earlier ownership must not come back.
            let range = current.as_ref().map(|import| import.range);
            for key in (0..KEYS)
                .filter(|key| range.is_some_and(|range| range.contains(SLOTS_WITH_KEY[*key])))
            {
                *id += 1;
                self.append(Entry { id: *id, key, version: 0 });
            }
            self.import = current;
        }
        match &self.import {
            Some(import) if import.is_complete => {
                if self.confirmed(node) == self.log.len() {
                    node.report_ready(import.token, now);
                }
                vec![]
            }
            Some(Import { token, source: Some(source), .. }) => {
                vec![(*source, DataMessage::Fetch { token: *token })]
            }
            _ => vec![],
        }
    }

    pub fn receive(
        &mut self,
        node: &mut ClusterNode,
        from: NodeId,
        message: DataMessage,
        now: Time,
        id: &mut u64,
    ) -> Option<DataMessage> {
        match message {
            DataMessage::Pull { session, position, last } => {
                self.answer_pull(node, from, session, position, last, now)
            }
            DataMessage::Append { session, previous, entries } => {
                if self.primary == Some(from) && session == self.session && previous == self.last()
                {
                    entries.into_iter().for_each(|entry| self.append(entry));
                }
                None
            }
            DataMessage::Reset { session } => {
                if self.primary == Some(from) && session == self.session {
                    self.log.clear();
                    self.versions = [0; KEYS];
                    self.session += 1;
                }
                None
            }
            DataMessage::Fetch { token } => node
                .fence(token, now)
                .then_some(DataMessage::Fetched { token, versions: self.versions }),
            DataMessage::Fetched { token, versions } => {
                self.install(token, versions, id);
                None
            }
        }
    }

    /// Answers a replica. One that has diverged must leave the in-sync set before it loses its
    /// data.
    fn answer_pull(
        &mut self,
        node: &mut ClusterNode,
        from: NodeId,
        session: u64,
        position: usize,
        last: u64,
        now: Time,
    ) -> Option<DataMessage> {
        let group = node.topology()?.group_of(self.me)?.clone();
        if group.primary != self.me || !group.replicas.contains(&from) {
            return None;
        }
        let is_prefix =
            position == 0 || self.log.get(position - 1).is_some_and(|entry| entry.id == last);
        if !is_prefix {
            let mut wanted = group.in_sync.clone();
            if wanted.remove(&from) {
                node.request_in_sync(wanted, now);
            }
            return (!node.counted_replicas().contains(&from))
                .then_some(DataMessage::Reset { session });
        }
        let known = self.followers.get(&from);
        if known.is_none_or(|known| (known.session, known.position) <= (session, position)) {
            self.followers.insert(from, Follower { session, position, heard_at: now });
        }
        let entries: Vec<Entry> = self.log[position..].iter().take(BATCH).copied().collect();
        (!entries.is_empty()).then_some(DataMessage::Append { session, previous: last, entries })
    }

    /// Installs the source's values: the newer version wins.
    fn install(&mut self, token: HandoverToken, versions: [u64; KEYS], id: &mut u64) {
        let Some(import) =
            self.import.as_mut().filter(|import| import.token == token && !import.is_complete)
        else {
            return;
        };
        import.is_complete = true;
        let range = import.range;
        for (key, version) in versions.into_iter().enumerate() {
            if range.contains(SLOTS_WITH_KEY[key]) && version > self.versions[key] {
                *id += 1;
                self.append(Entry { id: *id, key, version });
            }
        }
    }
}
