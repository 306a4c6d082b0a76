//! A simulated pipeline between two sites. It has the subscriber, the bookmarks and the rules of
//! the real one, and a spool in memory.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use ringcache_engine::{
    Delete, Expiry, KeyHash, Op, Outcome, RecordContent, SiteOrigin, SiteRecord, Status, Store,
    Version, Write,
};
use ringcache_replication::bookmark::Bookmark;
use ringcache_replication::history::HistoryId;
use ringcache_replication::links::{GreetedLink, LinkEnd};
use ringcache_replication::site::SendMode;
use ringcache_replication::site::{SiteAction, SiteChange, SiteRules};
use ringcache_replication::subscriber::{LogSubscriber, SubscriberEvent};
use ringcache_replication::wire::frame::FrameReader;
use ringcache_replication::wire::greeting::Purpose;
use ringcache_replication::wire::message::FollowRequest;

use super::Machines;
use super::site::{Site, hello};
use crate::network::Endpoint;

/// Changes that are sent in one step at most.
const SENT_PER_STEP: usize = 30;

pub struct Bridge {
    /// Its index in the network.
    index: usize,
    /// The indexes of the source and the target.
    pub sites: [usize; 2],
    rules: SiteRules,
    links: Vec<Link>,
    /// The source's epoch and owner when the links were opened.
    layout: (u64, u64),
    /// By group and shard: the request with which a link resumes. `saved` survives a crash.
    bookmarks: Bookmarks,
    saved: Bookmarks,
    spool: Vec<Entry>,
    /// The next entry to send, and those without a reply by the number of their write.
    next: usize,
    in_flight: HashMap<u32, usize>,
    target_epoch: u64,
    down_until: Duration,
    pub unreachable_until: Duration,
    /// Whether the source has dropped changes that were not read.
    pub has_gap_in_log: bool,
    /// The last epoch of the source whose loss was reported.
    pub reported_loss: Option<u64>,
}

type Bookmarks = BTreeMap<u64, Bookmark>;

struct Link {
    group: u64,
    shard: u16,
    shards: u16,
    history: HistoryId,
    is_first: bool,

    end: Endpoint,
    reader: FrameReader,
    subscriber: LogSubscriber,
    /// It has skipped records because its group does not own them yet, so its position must stay.
    has_skipped: bool,
    is_caught_up: bool,
}

struct Entry {
    key: Vec<u8>,
    change: SiteChange,
    value: Option<(Vec<u8>, u32, Expiry)>,
}

impl Bridge {
    pub fn new(index: usize, sites: [usize; 2], rules: SiteRules) -> Self {
        Self {
            index,
            sites,
            rules,
            links: Vec::new(),
            layout: (0, 0),
            bookmarks: Bookmarks::new(),
            saved: Bookmarks::new(),
            spool: Vec::new(),
            next: 0,
            in_flight: HashMap::new(),
            target_epoch: 0,
            down_until: Duration::ZERO,
            unreachable_until: Duration::ZERO,
            has_gap_in_log: false,
            reported_loss: None,
        }
    }

    pub fn spooled(&self) -> usize {
        self.spool.len()
    }

    pub fn is_idle(&self, sites: &[Site]) -> bool {
        let has_read = !self.links.is_empty() && self.links.iter().all(|link| link.is_caught_up);
        let is_current = self.layout.0 == sites[self.sites[0]].epoch;
        has_read && is_current && self.next == self.spool.len() && self.in_flight.is_empty()
    }

    /// Stops the bridge. It then repeats changes since its checkpoint, and some that it has sent.
    pub fn crash(&mut self, until: Duration, machines: &mut Machines) {
        self.close_links(machines);
        self.rewind();
        self.next = self.next.saturating_sub(machines.random.below(8) as usize);
        (self.bookmarks, self.down_until) = (self.saved.clone(), until);
    }

    pub fn handle_reply(&mut self, number: u32, outcome: &Outcome) {
        if self.in_flight.contains_key(&number) {
            match outcome.status {
                Status::Refused(_) | Status::TryAgain => self.rewind(),
                _ => _ = self.in_flight.remove(&number),
            }
        }
    }

    fn rewind(&mut self) {
        self.next = self.in_flight.drain().map(|(_, at)| at).min().unwrap_or(self.next);
    }

    pub fn step(&mut self, sites: &[Site], machines: &mut Machines) {
        if machines.at < self.down_until {
            return;
        }
        let [source, target] = self.sites.map(|index| &sites[index]);
        if self.layout.0 != source.epoch && machines.random.one_in(3) {
            self.close_links(machines);
        }
        if self.links.is_empty() {
            self.open_links(source, machines);
        }
        if (0..self.links.len()).any(|at| self.read(at, machines).is_none()) {
            self.close_links(machines);
        }
        if machines.random.one_in(5) {
            self.saved = self.bookmarks.clone();
        }
        if machines.at >= self.unreachable_until {
            self.send(target, machines);
        }
    }

    fn close_links(&mut self, machines: &mut Machines) {
        self.links.drain(..).for_each(|link| machines.network.cut(link.end));
    }

    fn open_links(&mut self, source: &Site, machines: &mut Machines) {
        let ids = source.group_ids();
        self.layout = (source.epoch, ids[source.owner]);
        if self.bookmarks.is_empty() {
            self.bookmarks = ids.map(|id| (id, Bookmark::new(true, true))).into();
        }
        if source.epochs().review(&mut self.bookmarks, ids.into_iter(), true).is_some() {
            self.reported_loss = Some(source.epoch);
        }
        for (group, [primary, _]) in ids.into_iter().zip(source.groups()) {
            let bookmark = &self.bookmarks[&group];
            let (wall, node) = (machines.wall(), &mut machines.nodes[primary]);
            let (moment, shards) = (node.moment(wall, machines.at), node.config.shards);
            for (shard, worker) in (0..).zip(&mut node.workers) {
                let (end, far) = machines.network.connect([self.index, primary]);
                let peer = hello(self.index as u128 + 1, Purpose::Subscription, [shard, 1]);
                let link = GreetedLink {
                    peer,
                    address: "bridge".into(),
                    end: LinkEnd::Sender,
                    early: Vec::new(),
                };
                worker.open_link(far, link, moment, &node.replication);
                let request = FollowRequest {
                    wants_replaced_deletes: true,
                    needs_only_deletes: self.rules.mode == SendMode::Deletes,
                    ..bookmark.request(shard)
                };
                let (reader, subscriber) = (FrameReader::default(), LogSubscriber::new(&request));
                let (has_skipped, is_caught_up) = (false, false);
                self.links.push(Link {
                    group,
                    shard,
                    shards,
                    history: HistoryId(0),
                    is_first: bookmark.is_unused(),

                    end,
                    reader,
                    subscriber,
                    has_skipped,
                    is_caught_up,
                });
            }
        }
    }

    /// Returns `None` if the link has failed.
    fn read(&mut self, at: usize, machines: &mut Machines) -> Option<()> {
        let link = &mut self.links[at];
        let bookmark = self.bookmarks.entry(link.group).or_default();
        link.reader.push(&machines.network.receive(link.end, machines.at)?);
        while let Some(frame) = link.reader.front(u32::MAX).ok()? {
            match link.subscriber.handle_frame(&frame).ok()? {
                SubscriberEvent::Welcomed(welcome) => {
                    self.has_gap_in_log |= bookmark.has_gap(link.shard, &welcome);
                    bookmark.switch_history(&welcome, link.shards);
                    link.history = welcome.history;
                }
                SubscriberEvent::Records { records, position, .. } => {
                    let is_owner = link.group == self.layout.1;
                    let (has_keys, forgotten) = decode(&records, &self.rules, |it| {
                        self.spool.extend(is_owner.then_some(it))
                    })?;
                    if let Some(forgotten) = forgotten {
                        self.has_gap_in_log |=
                            bookmark.review_copy(link.shard, forgotten, link.is_first);
                    }
                    link.has_skipped |= has_keys && !is_owner;
                    link.is_caught_up = position.is_some();
                    if let Some(position) = position.filter(|_| !link.has_skipped) {
                        bookmark.advance(link.shard, position);
                    }
                }
                SubscriberEvent::Cleared(_) => link.has_skipped = false,
                SubscriberEvent::Alive => {}
            }
            link.reader.advance(frame.header.frame_bytes());
        }
        let durable = self.saved.get(&link.group).map(|it| it.position(link.history, link.shard));
        link.subscriber.acknowledge(durable.unwrap_or_default());
        machines.network.send(link.end, &link.subscriber.take_unsent(), machines.at);
        Some(())
    }

    fn send(&mut self, target: &Site, machines: &mut Machines) {
        let Some(index) = target.serving() else { return };
        let (wall, node) = (machines.wall(), &mut machines.nodes[index]);
        if std::mem::replace(&mut self.target_epoch, target.epoch) != target.epoch {
            self.rewind();
            // A whole run is shorter than the time that the real bridge repeats.
            self.next = if node.replication.control.cluster().is_some_and(|it| it.rule().waits) {
                self.next
            } else {
                0
            };
        }
        for _ in 0..SENT_PER_STEP {
            let Some(Entry { key, change, value }) = self.spool.get(self.next) else { return };
            self.next += 1;
            if !change.is_for(target.number) {
                continue;
            }
            assert_ne!(change.version.node(), target.number, "a change returns to its origin");
            let op = match (change.action, value) {
                (SiteAction::Store, Some((value, flags, expiry))) => {
                    Op::Store(Store::set(value, *flags, *expiry))
                }
                (action, _) => Op::Delete(Delete {
                    invalidate: action == SiteAction::Invalidate,
                    explicit_cas: (action == SiteAction::DeleteAny).then_some(change.visited),
                    ..Delete::default()
                }),
            };
            let write = Write { hash: KeyHash::of(key), key, op };
            let origin = SiteOrigin { version: change.sent_version(), is_first_copy: false };
            let (moment, shard) =
                (node.moment(wall, machines.at), write.hash.shard(node.config.shards));
            machines.writes += 1;
            self.in_flight.insert(machines.writes, self.next - 1);
            let worker = &mut node.workers[usize::from(shard.0)];
            if let Some(outcome) = worker.write_from_site(machines.writes, &write, origin, moment) {
                self.handle_reply(machines.writes, &outcome);
            }
        }
    }
}

/// Passes on the changes that `rules` select. Returns whether there was a record with a key, and
/// the version up to which a copy lacks changes. Returns `None` after a damaged record.
fn decode(
    mut records: &[u8],
    rules: &SiteRules,
    mut take: impl FnMut(Entry),
) -> Option<(bool, Option<Version>)> {
    let (mut has_keys, mut forgotten) = (false, None);
    while !records.is_empty() {
        let of_site = SiteRecord::read(records).expect("a whole record");
        let (record, rest) =
            records.split_at(ringcache_engine::record_bytes(records).expect("whole"));
        records = rest;
        if let Some(losses) = of_site.losses {
            forgotten = forgotten.max(Some(losses.forgotten));
            continue;
        }
        let (head, content) = RecordContent::read(record).ok()?;
        has_keys |= !head.key.is_empty();
        let Some(change) = rules.select(head.version, &content, of_site.visited) else { continue };
        let value = match content {
            RecordContent::Value { flags, value } => Some((value.to_vec(), flags, head.expiry)),
            _ => None,
        };
        take(Entry { key: head.key.to_vec(), change, value });
    }
    Some((has_keys, forgotten))
}
