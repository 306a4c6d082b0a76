//! The replication links to the shards of one primary. They decode frames into changes, and queue
//! them for the source.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::try_join_all;
use ringcache_cluster::SlotRule;
use ringcache_engine::{
    KeyHasher, Now, RecordContent, RecordHead, RecordKind, SiteRecord, Slot, Version,
};
use ringcache_replication::bookmark::Bookmark;
use ringcache_replication::history::HistoryId;
use ringcache_replication::site::{SendMode, SiteRules};
use ringcache_replication::subscriber::{LogSubscriber, SubscriberEvent};
use ringcache_replication::wire::frame::{FrameHeader, FrameReader};
use ringcache_replication::wire::greeting::Purpose;
use ringcache_replication::wire::message::{FollowRequest, Welcome};
use tokio::io::AsyncBufReadExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

use super::connection::{NodeConnection, NodeDialler};
use super::site::{self, LogPart};
use super::topology::Primary;
use super::{Bookmarks, CacheSourceConfig, SourceEvent};
use crate::cache::MARKER_PREFIX;
use crate::change::{Action, Change, Condition, DELETED, Rejection, TOUCHED, unix_time};
use crate::error::{Error, ErrorContext, Result};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The number of unanswered heartbeats after which a link is closed.
const HEARTBEATS_MAX: u32 = 40;
/// The total size of the large frames that the links of a source receive or have queued. A frame
/// above this size is received alone.
pub(super) const FRAME_BYTES_MAX: u32 = 12 << 20;
/// A link receives frames up to this size without reserving memory.
const SMALL_FRAME_BYTES_MAX: usize = 64 << 10;

/// An event from the links of a group. The events of each link arrive in order.
pub(super) enum LinkEvent {
    Welcomed {
        shard: u16,
        shards: u16,
        welcome: Welcome,
    },
    Records(DecodedFrame),
    /// All links of the group are closed.
    Failed(Error),
}

/// The selected records of a frame.
#[derive(Default)]
pub(super) struct DecodedFrame {
    pub shard: u16,
    /// The version of a flush that precedes the changes, or zero.
    pub flushed: u64,
    /// At both ends of a copy for another site: it lacks changes up to this version.
    pub forgotten: Option<Version>,
    pub changes: Vec<Change>,
    pub rejected: Vec<Rejection>,
    /// The position at which the link can resume once the target has these changes.
    pub position: Option<Version>,
    pub is_end_of_log: bool,
    /// Returns the frame's memory to the links when it is dropped.
    reservation: Option<OwnedSemaphorePermit>,
}

/// The state that all links to one primary share.
pub(super) struct GroupLinks {
    pub config: Arc<CacheSourceConfig>,
    pub dialler: Arc<NodeDialler>,
    /// Set if the records are read for another site.
    pub rules: Option<SiteRules>,
    pub group: u64,
    pub generation: u64,
    pub primary: Primary,
    /// The positions at which the links start.
    pub bookmark: Bookmark,
    pub committed: watch::Receiver<Bookmarks>,
    pub queue: mpsc::Sender<SourceEvent>,
    pub memory: Arc<Semaphore>,
}

struct Link<'g> {
    node: NodeConnection,
    reader: FrameReader,
    subscriber: LogSubscriber,
    decoder: Decoder<'g>,
    acknowledged_at: Instant,
    /// The memory for the large frame that is being received.
    reservation: Option<OwnedSemaphorePermit>,
}

struct Decoder<'g> {
    group: &'g GroupLinks,
    shard: u16,
    history: HistoryId,
    hasher: KeyHasher,
    rule: Option<SlotRule>,
    /// Slots of other groups whose records were skipped. They may be moving to this group, so the
    /// position must stay before them.
    skipped: BTreeSet<Slot>,
    /// The last record, if it was a touch.
    touch: Option<Touch>,
    part: LogPart,
}

/// A touch, which its record follows unless that is gone, or the node is of an earlier release.
struct Touch {
    key: Bytes,
    /// The version of the value, if that now expires earlier.
    shortened: Option<Version>,
}

impl Touch {
    /// The change for a touch without its record.
    fn alone(self) -> Option<Change> {
        let delete = Change::new(self.key, Action::Delete, Condition::Version(self.shortened?.0));
        Some(Change { cause: Some("expired"), ..delete })
    }
}

impl GroupLinks {
    /// Connects after `pause`, and queues events until the first error.
    pub async fn run(self, pause: Duration) {
        sleep(pause).await;
        let Err(error) = self.follow().await;
        // The source stops this task when it is dropped.
        let _ = self.queue.send(self.message(LinkEvent::Failed(error))).await;
    }

    async fn follow(&self) -> Result<Infallible> {
        let mut errors = Vec::new();
        for address in &self.primary.addresses {
            match Link::open(self, address, 0).await {
                Ok(first) => return self.follow_all(first, address).await.or_retry(address),
                Err(error) => errors.push(format!("{address}: {error}")),
            }
        }
        Err(Error::transient(format!("cannot subscribe to {}", errors.join("; "))))
    }

    async fn follow_all(&self, first: (Link<'_>, Welcome), address: &str) -> Result<Infallible> {
        let (first, welcome) = first;
        let identity = (welcome.history, first.node.shards);
        let others = (1..first.node.shards).map(async |shard| {
            let (link, welcome) = Link::open(self, address, shard).await?;
            if (welcome.history, link.node.shards) != identity {
                return Err(Error::transient("the node has restarted"));
            }
            link.run(welcome).await
        });
        tokio::try_join!(first.run(welcome), try_join_all(others)).map(|(never, _)| never)
    }

    fn message(&self, event: LinkEvent) -> SourceEvent {
        SourceEvent::Link { group: self.group, generation: self.generation, event }
    }
}

impl<'g> Link<'g> {
    async fn open(group: &'g GroupLinks, address: &str, shard: u16) -> Result<(Self, Welcome)> {
        let wants_replaced_deletes = group.rules.is_some();
        let needs_only_deletes = group.rules.is_some_and(|rules| rules.mode == SendMode::Deletes);
        let request = FollowRequest {
            wants_replaced_deletes,
            needs_only_deletes,
            ..group.bookmark.request(shard)
        };
        let mut link = Self {
            node: group.dialler.dial(address, Purpose::Subscription, shard).await?,
            reader: FrameReader::default(),
            subscriber: LogSubscriber::new(&request),
            decoder: Decoder::new(group, shard, &Welcome::default())?,
            acknowledged_at: Instant::now(),
            reservation: None,
        };
        match link.next_event().await? {
            LinkEvent::Welcomed { welcome, .. } => Ok((link, welcome)),
            _ => Err(Error::transient("the node sends records before it has accepted the link")),
        }
    }

    async fn run(mut self, welcome: Welcome) -> Result<Infallible> {
        let Decoder { group, shard, .. } = self.decoder;
        let mut event = LinkEvent::Welcomed { shard, shards: self.node.shards, welcome };
        loop {
            // The queue closes only when the source is dropped, which also stops this task.
            let _ = self.keep_alive(group.queue.send(group.message(event))).await?;
            self.acknowledge().await?;
            event = self.next_event().await?;
        }
    }

    /// Keeps acknowledging during a wait for the pipeline, because the node closes a silent link.
    async fn keep_alive<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T> {
        let mut waiting = std::pin::pin!(waiting);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut waiting).await {
                Ok(result) => return Ok(result),
                Err(_) => self.acknowledge().await?,
            }
        }
    }

    /// Waits until there is memory for the frame that has begun to arrive, if it is large.
    async fn reserve(&mut self) -> Result<()> {
        let header = self.reader.waiting().first_chunk().map(FrameHeader::parse);
        let bytes = header.and_then(Result::ok).map_or(0, |header| header.frame_bytes());
        if bytes > SMALL_FRAME_BYTES_MAX && self.reservation.is_none() {
            let bytes = bytes.min(FRAME_BYTES_MAX as usize) as u32;
            let memory = Arc::clone(&self.decoder.group.memory);
            self.reservation = self.keep_alive(memory.acquire_many_owned(bytes)).await?.ok();
        }
        Ok(())
    }

    async fn next_event(&mut self) -> Result<LinkEvent> {
        loop {
            let Some(frame) = self.reader.front(u32::MAX).or_retry("link closed")? else {
                self.reserve().await?;
                self.receive().await?;
                continue;
            };
            let event = self.subscriber.handle_frame(&frame).or_retry("link closed")?;
            let mut event = self.decoder.handle(event, self.node.shards)?;
            self.reader.advance(frame.header.frame_bytes());
            if let Some(reservation) = self.reservation.take() {
                // Otherwise every link would keep a buffer for its largest frame.
                let grown = std::mem::take(&mut self.reader);
                self.reader.push(grown.waiting());
                if let Some(LinkEvent::Records(frame)) = &mut event {
                    frame.reservation = Some(reservation);
                }
            }
            if let Some(event) = event {
                return Ok(event);
            }
        }
    }

    async fn receive(&mut self) -> Result<()> {
        // Receiving a large value can take longer than the node's timeout.
        if self.acknowledged_at.elapsed() >= HEARTBEAT_INTERVAL {
            self.acknowledge().await?;
        }
        self.send().await?;
        for _ in 0..HEARTBEATS_MAX {
            let Ok(received) = timeout(HEARTBEAT_INTERVAL, self.node.stream.fill_buf()).await
            else {
                self.subscriber.ping();
                self.acknowledge().await?;
                continue;
            };
            let bytes = received.or_retry("cannot receive")?;
            let count = bytes.len();
            self.reader.push(bytes);
            self.node.stream.consume(count);
            return if count > 0 {
                Ok(())
            } else {
                Err(Error::transient("the node closed the link"))
            };
        }
        Err(Error::transient("the node does not answer"))
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let Decoder { group, shard, history, .. } = self.decoder;
        let position = |bookmark: &Bookmark| bookmark.position(history, shard);
        let durable = group.committed.borrow().get(&group.group).map(position);
        self.subscriber.acknowledge(durable.unwrap_or_default());
        self.acknowledged_at = Instant::now();
        self.send().await
    }

    async fn send(&mut self) -> Result<()> {
        self.node.send(&self.subscriber.take_unsent()).await
    }
}

impl<'g> Decoder<'g> {
    fn new(group: &'g GroupLinks, shard: u16, welcome: &Welcome) -> Result<Self> {
        let rule = group.primary.slot_rule.as_deref().map(SlotRule::parse);
        let rule = rule.transpose().map_err(Error::fatal)?;
        let (history, hasher) = (welcome.history, KeyHasher::new(welcome.seed));
        let part = match (welcome.copy, group.bookmark.is_first_copy()) {
            (0, _) => LogPart::Changes,
            (_, true) => LogPart::FirstCopy(unix_time().as_millis() as u64),
            (_, false) => LogPart::LaterCopy,
        };
        Ok(Self {
            group,
            shard,
            history,
            hasher,
            rule,
            skipped: BTreeSet::new(),
            touch: None,
            part,
        })
    }

    fn handle(&mut self, event: SubscriberEvent<'_>, shards: u16) -> Result<Option<LinkEvent>> {
        match event {
            SubscriberEvent::Welcomed(welcome) => {
                *self = Self::new(self.group, self.shard, &welcome)?;
                return Ok(Some(LinkEvent::Welcomed { shard: self.shard, shards, welcome }));
            }
            SubscriberEvent::Records { records, clocks, position } => {
                let mut frame = match self.group.rules {
                    Some(rules) => self.decode_for_site(&records, &rules, clocks)?,
                    None => self.decode(&records, clocks)?,
                };
                self.part = if position.is_some() { LogPart::Changes } else { self.part };
                frame.is_end_of_log = position.is_some();
                frame
                    .changes
                    .extend(self.touch.take_if(|_| position.is_some()).and_then(Touch::alone));
                frame.position = position.filter(|_| self.skipped.is_empty());
                return Ok(Some(LinkEvent::Records(frame)));
            }
            SubscriberEvent::Cleared(slots) => self.skipped.retain(|slot| !slots.has(*slot)),
            SubscriberEvent::Alive => {}
        }
        Ok(None)
    }

    fn decode(&mut self, mut records: &[u8], clocks: Now) -> Result<DecodedFrame> {
        let mut frame = DecodedFrame { shard: self.shard, ..DecodedFrame::default() };
        while !records.is_empty() {
            let head = RecordHead::read(records).or_retry("invalid record")?;
            let is_touched =
                self.touch.take_if(|touch| touch.key == head.key && head.kind == RecordKind::Value);
            frame.changes.extend(self.touch.take().and_then(Touch::alone));
            if head.key.is_empty() || self.selects(head.key) {
                match RecordContent::read(records) {
                    Ok((_, RecordContent::Flushed(version))) => {
                        frame.flushed = frame.flushed.max(version.0);
                    }
                    Ok((head, RecordContent::Touched)) => {
                        let shortened = RecordContent::shortened_version(records, clocks);
                        let key = Bytes::copy_from_slice(head.key);
                        self.touch = Some(Touch { key, shortened });
                    }
                    Ok((head, content)) => {
                        let cause = is_touched.map(|_| TOUCHED);
                        frame.changes.extend(change_of(&head, content, cause, clocks));
                    }
                    Err(error) => frame.rejected.push(Rejection::key(head.key, error.to_string())),
                }
            }
            records = &records[head.total..];
        }
        Ok(frame)
    }

    fn decode_for_site(
        &mut self,
        mut records: &[u8],
        rules: &SiteRules,
        clocks: Now,
    ) -> Result<DecodedFrame> {
        let mut frame = DecodedFrame { shard: self.shard, ..DecodedFrame::default() };
        while !records.is_empty() {
            let head = RecordHead::read(records).or_retry("invalid record")?;
            let SiteRecord { losses, visited } =
                SiteRecord::read(records).or_retry("invalid record")?;
            if let Some(losses) = losses {
                frame.forgotten = frame.forgotten.max(Some(losses.forgotten));
            } else if head.key.is_empty() || self.selects(head.key) {
                // A corrupted value must at least remove the older one.
                let content =
                    RecordContent::read(records).map_or(RecordContent::Discarded, |it| it.1);
                if let RecordContent::Flushed(version) = content {
                    frame.flushed = frame.flushed.max(version.0);
                }
                let change = site::change_of(rules, (&head, content, visited), self.part, clocks);
                frame.changes.extend(change.filter(|change| !change.key.is_empty()));
            }
            records = &records[head.total..];
        }
        Ok(frame)
    }

    fn selects(&mut self, key: &[u8]) -> bool {
        let slots = &self.group.config.slots;
        if !self.group.config.has_prefix_of(key) || key.starts_with(MARKER_PREFIX) {
            return false;
        }
        let slot = match &self.rule {
            Some(rule) => Slot(rule.slot(key)),
            None => self.hasher.hash(key).slot(),
        };
        if slots.as_ref().is_some_and(|slots| !slots.contains(slot)) {
            return false;
        }
        let is_owned = self.group.primary.slots.contains(slot);
        if !is_owned {
            self.skipped.insert(slot);
        }
        is_owned
    }
}

fn change_of(
    head: &RecordHead<'_>,
    content: RecordContent<'_>,
    cause_of_value: Option<&'static str>,
    clocks: Now,
) -> Option<Change> {
    let (action, cause) = match content {
        RecordContent::Value { flags, value } => {
            let expires = head.expiry.unix_seconds(clocks);
            (Action::Set { value: Bytes::copy_from_slice(value), flags, expires }, cause_of_value)
        }
        RecordContent::Deleted => (Action::Delete, Some(DELETED)),
        RecordContent::Expired => (Action::Delete, Some("expired")),
        RecordContent::Evicted => (Action::Delete, Some("evicted")),
        RecordContent::Discarded => (Action::Delete, Some("discarded")),
        RecordContent::Touched | RecordContent::Flushed(_) => return None,
    };
    let (key, condition) = (Bytes::copy_from_slice(head.key), Condition::Version(head.version.0));
    Some(Change { cause, ..Change::new(key, action, condition) })
}
