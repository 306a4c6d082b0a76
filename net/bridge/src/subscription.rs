//! The cache as a source: its records, then its changes, read from the replication ports.
//!
//! ```text
//! nodes --- topology ---> watcher ---.
//! primary of a group == shard 0 ==> link ---> queue ---> CacheSource::read
//!                    == shard 1 ==> link ---'
//! ```
//!
//! docs/decisions/0055-subscribers.md explains why the changes of a key stay in order.

mod connection;
mod consumer;
mod lag;
mod link;
mod settings;
mod site;
mod slots;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ringcache_replication::bookmark::Bookmark;
use ringcache_replication::site::SiteRules;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::change::{Action, Batch, Change, Condition};
use crate::error::{Error, ErrorContext, Result};
use crate::gap::{Gap, OnGap, Repair};
use crate::pipeline::{LaterStep, PipelineContext, Source};

pub(crate) use connection::{NodeConnection, NodeDialler, SettingNames};
pub(crate) use consumer::Consumer;
use lag::LinkLag;
use link::{GroupLinks, LinkEvent};
pub(crate) use settings::CacheSourceConfig;
pub(crate) use site::{SETTING_TIME, SiteReading};
pub(crate) use topology::TopologyQuery;
use topology::{Layout, Primary};

/// The capacity of the queue to the pipeline. A frame has about 128 KiB, or one large value.
const QUEUED_FRAMES_MAX: usize = 32;
/// Each position costs a write to the disk, so they are reported at most this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before the links of a group are opened again after an error.
const REDIAL_PAUSE: Duration = Duration::from_millis(250);
/// The number of consecutive errors of a group that fail the source. A failover causes fewer.
const REDIALS_MAX: u32 = 12;
const CONTINUE_AFTER_GAP: &str = "set on_gap = \"copy\" to copy what it has, and add --resume";

/// The bookmark of each group, by group ID.
type Bookmarks = BTreeMap<u64, Bookmark>;

/// A message from the topology watcher or a link to the source.
enum SourceEvent {
    Layout(Layout),
    Link { group: u64, generation: u64, event: LinkEvent },
}

/// The links to one primary. Dropping this closes them.
struct Subscription {
    primary: Primary,
    /// Distinguishes the messages of these links from those of earlier ones.
    generation: u64,
    /// For each shard: whether its link has reached the end of the log once.
    caught_up: Vec<bool>,
    /// Whether these are the first links of the pipeline to this group.
    is_first: bool,
    errors: u32,
    _task: JoinSet<()>,
}

pub(crate) struct CacheSource {
    cx: PipelineContext,
    config: Arc<CacheSourceConfig>,
    dialler: Arc<NodeDialler>,
    consumer: Consumer,
    /// Set if the consumer is a site.
    rules: Option<SiteRules>,
    /// A gap that stops the source, once the changes that precede it are delivered.
    gap: Option<Error>,
    /// The clears of a repair, which precede its copy.
    clears: Vec<Change>,
    /// Whether the next batch starts a repair.
    is_repairing: bool,
    lag: LinkLag,
    /// The bytes that the links may still use for large frames.
    memory: Arc<Semaphore>,
    layout: Layout,
    subscriptions: BTreeMap<u64, Subscription>,
    generations: u64,
    /// How far each group was read.
    bookmarks: Bookmarks,
    /// The position that was last returned in a batch, and the time at which the next one is due.
    reported: Bookmarks,
    report_at: Instant,
    /// The last position that the pipeline has saved.
    committed: watch::Sender<Bookmarks>,
    sender: mpsc::Sender<SourceEvent>,
    queue: mpsc::Receiver<SourceEvent>,
    _watcher: JoinSet<()>,
}

impl CacheSource {
    /// Finds the primaries, and resumes after `position`.
    pub(crate) async fn open(
        config: &CacheSourceConfig,
        cx: &PipelineContext,
        position: Option<&Value>,
        consumer: Consumer,
    ) -> Result<CacheSource> {
        if let Some(pattern) = config.prefixes.iter().find(|prefix| prefix.ends_with('*')) {
            return Err(Error::fatal(format!(
                "`prefixes` are no patterns: remove the * of {pattern:?}"
            )));
        }
        let dialler = Arc::new(NodeDialler::new(
            config.secret_file.as_deref(),
            config.tls.as_ref(),
            SettingNames { secret: "`secret_file`", tls: "`tls`" },
        )?);
        let (layout, rules) = site::discover(&dialler, &config.nodes, consumer).await?;
        let first = || Bookmark::new(config.copy, rules.is_some());
        let bookmarks = match position {
            Some(position) => Bookmarks::deserialize(position).or_stop(
                "the saved position does not belong to a cache source: remove the state file",
            )?,
            None => layout.groups.keys().map(|group| (*group, first())).collect(),
        };
        let (sender, queue) = mpsc::channel(QUEUED_FRAMES_MAX);
        let mut watcher = JoinSet::new();
        if layout.is_cluster() {
            watcher.spawn(topology::watch(Arc::clone(&dialler), layout.clone(), sender.clone()));
        }
        let mut source = CacheSource {
            cx: cx.clone(),
            config: Arc::new(config.clone()),
            dialler,
            consumer,
            rules,
            gap: None,
            clears: Vec::new(),
            is_repairing: false,
            lag: LinkLag::default(),
            memory: Arc::new(Semaphore::new(link::FRAME_BYTES_MAX as usize)),
            layout: Layout::default(),
            subscriptions: BTreeMap::new(),
            generations: 0,
            committed: watch::Sender::new(bookmarks.clone()),
            reported: bookmarks.clone(),
            report_at: Instant::now(),
            bookmarks,
            sender,
            queue,
            _watcher: watcher,
        };
        let is_gone = |group: &u64| rules.is_some() && !layout.groups.contains_key(group);
        let has_lost_group = source.bookmarks.keys().any(is_gone);
        source.apply_layout(layout);
        if has_lost_group {
            source
                .handle_gap("a group has left the cluster while the bridge was not reading it")?;
        }
        Ok(source)
    }
}

#[async_trait(?Send)]
impl Source for CacheSource {
    async fn read(&mut self) -> Result<Option<Batch>> {
        let mut batch = Batch::default();
        while batch.changes.is_empty() && batch.rejected.is_empty() && batch.position.is_none() {
            if let Some(gap) = self.gap.take() {
                return Err(gap);
            }
            if std::mem::take(&mut self.is_repairing) {
                self.reported = self.bookmarks.clone();
                let position = Some(serde_json::json!(self.reported));
                let changes = std::mem::take(&mut self.clears);
                return Ok(Some(Batch { changes, position, ..batch }));
            }
            if !self.config.follow && self.is_complete().await? {
                return Ok(None);
            }
            let mut next = if self.bookmarks == self.reported {
                self.queue.recv().await
            } else {
                timeout_at(self.report_at, self.queue.recv()).await.unwrap_or(None)
            };
            while let Some(message) = next {
                self.handle(message, &mut batch)?;
                let is_complete = batch.is_full() || self.gap.is_some() || self.is_repairing;
                next = if is_complete { None } else { self.queue.try_recv().ok() };
            }
            self.cx.progress.update(|counts| {
                counts.source_moved_at = self.lag.failing_since();
                counts.lag = Some(self.lag.lag(Instant::now().into_std()));
            });
            // The rewound position of a repair must not be saved before its clears are written.
            batch.position =
                if self.is_repairing || self.gap.is_some() { None } else { self.due_position() };
        }
        Ok(Some(batch))
    }

    fn repair(&mut self, repair: Repair) {
        self.clears = match self.consumer {
            Consumer::Mirror => {
                self.config.cleared_prefixes().filter_map(|it| repair.clear(it)).collect()
            }
            Consumer::Table => Vec::new(),
            Consumer::Site(_) => repair.clear("").into_iter().collect(),
        };
        self.is_repairing = true;
        self.copy_again(None, repair.refills && self.rules.is_some());
    }

    async fn commit(&mut self) -> Result<()> {
        self.committed.send_replace(self.reported.clone());
        Ok(())
    }

    fn committer(&self) -> Option<LaterStep> {
        let (committed, reported) = (self.committed.clone(), self.reported.clone());
        Some(Box::new(move || {
            committed.send_replace(reported);
            Ok(())
        }))
    }

    fn is_finite(&self) -> bool {
        self.config.is_finite()
    }
}

impl CacheSource {
    /// The number of the cluster's site, if the consumer is another site.
    pub(crate) fn site(&self) -> Option<u8> {
        Some(self.rules?.site)
    }

    fn due_position(&mut self) -> Option<Value> {
        let now = Instant::now();
        // Without a saved version, the next start would be a first one, and would notice no gap.
        let is_due =
            now >= self.report_at || self.reported.values().any(|it| it.read_up_to().is_none());
        (is_due && self.bookmarks != self.reported).then(|| {
            (self.reported, self.report_at) = (self.bookmarks.clone(), now + CHECKPOINT_INTERVAL);
            serde_json::json!(self.reported)
        })
    }

    /// Whether all groups have caught up. In a cluster, refreshes the topology first, in case slots
    /// have moved since the last poll.
    async fn is_complete(&mut self) -> Result<bool> {
        if self.has_caught_up() && self.layout.is_cluster() {
            let layout = topology::newest_layout(&self.dialler, &self.layout).await?;
            self.apply_layout(layout);
        }
        Ok(self.has_caught_up())
    }

    fn has_caught_up(&self) -> bool {
        let mut shards = self.subscriptions.values().map(|links| &links.caught_up);
        shards.all(|shards| !shards.is_empty() && !shards.contains(&false))
    }

    fn apply_layout(&mut self, layout: Layout) {
        if layout.cluster == self.layout.cluster && layout.epoch < self.layout.epoch {
            return;
        }
        if self.rules.is_some_and(|rules| layout.site != Some(rules.site)) {
            self.gap = Some(Error::transient("the cluster is no longer the same site"));
        }
        let groups = layout.groups.keys().copied();
        let loss = layout.epochs().review(&mut self.bookmarks, groups, self.rules.is_some());
        self.subscriptions.retain(|group, links| layout.groups.get(group) == Some(&links.primary));
        self.lag.retain(|group| layout.groups.contains_key(group));
        for (group, primary) in &layout.groups {
            if !self.subscriptions.contains_key(group) {
                self.subscribe(*group, primary.clone(), 0);
            }
        }
        self.layout = layout;
        match loss {
            Some(cause) if self.rules.is_some() => {
                self.gap = self.handle_gap(cause).err().or(self.gap.take())
            }
            // Its target may now have the only copy of the lost records.
            Some(cause) => Gap::in_source(cause).report(&self.cx.name, &self.cx.progress),
            None => {}
        }
    }

    /// Replaces the links of a group. Queued messages of the old ones are ignored.
    fn subscribe(&mut self, group: u64, primary: Primary, errors: u32) {
        self.generations += 1;
        let generation = self.generations;
        let links = GroupLinks {
            config: Arc::clone(&self.config),
            dialler: Arc::clone(&self.dialler),
            rules: self.rules,
            group,
            generation,
            primary: primary.clone(),
            bookmark: self.bookmarks.entry(group).or_default().clone(),
            committed: self.committed.subscribe(),
            queue: self.sender.clone(),
            memory: Arc::clone(&self.memory),
        };
        let (is_first, mut task) = (links.bookmark.is_unused(), JoinSet::new());
        task.spawn(links.run(if errors == 0 { Duration::ZERO } else { REDIAL_PAUSE }));
        let links = Subscription {
            primary,
            generation,
            caught_up: Vec::new(),
            is_first,
            errors,
            _task: task,
        };
        self.subscriptions.insert(group, links);
    }

    /// Copies all groups except `spared` again. The clear for one group deletes the keys of every
    /// group in the target, including those written after their own group's flush.
    fn copy_again(&mut self, spared: Option<u64>, is_first_copy: bool) {
        for (group, primary) in self.layout.groups.clone() {
            if Some(group) != spared {
                self.bookmarks.entry(group).or_default().rewind(is_first_copy);
                self.subscribe(group, primary, 0);
            }
        }
    }

    /// The link with the gap copies its shard anyway. Only a clear needs a copy of all others.
    fn handle_gap(&mut self, cause: &str) -> Result<()> {
        let repair = self.cx.handle_gap(&Gap::in_source(cause), self.config.on_gap())?;
        if repair.deletes_keys && self.consumer != Consumer::Table {
            self.repair(repair);
        }
        Ok(())
    }

    fn handle(&mut self, message: SourceEvent, batch: &mut Batch) -> Result<()> {
        match message {
            SourceEvent::Layout(layout) => self.apply_layout(layout),
            SourceEvent::Link { group, generation, event } => {
                let current = self.subscriptions.get(&group).map(|links| links.generation);
                if current == Some(generation) {
                    self.lag.note(group, &event, Instant::now().into_std());
                    self.handle_link(group, event, batch)?;
                }
            }
        }
        Ok(())
    }

    fn handle_link(&mut self, group: u64, event: LinkEvent, batch: &mut Batch) -> Result<()> {
        let links = self.subscriptions.get_mut(&group).expect("the caller has checked the group");
        let bookmark = self.bookmarks.entry(group).or_default();
        match event {
            LinkEvent::Welcomed { shard, shards, welcome } => {
                links.caught_up.resize(usize::from(shards), false);
                let has_gap = bookmark.has_gap(shard, &welcome);
                let node = links.primary.addresses.join(" or ");
                bookmark.switch_history(&welcome, shards);
                if has_gap {
                    self.handle_gap(&format!("{node} no longer has all changes of shard {shard}"))?;
                }
            }
            // The node does not report whether a flush has dropped any unread change.
            LinkEvent::Records(frame)
                if self.consumer.misses_flushed_changes()
                    && self.config.on_gap() == OnGap::Stop
                    && Some(frame.flushed) > bookmark.flushed() =>
            {
                let node = links.primary.addresses.join(" or ");
                self.gap = Some(Error::fatal(format!(
                    "{node} was flushed, so the target may lack the last writes before the flush: \
                     {CONTINUE_AFTER_GAP}"
                )));
            }
            LinkEvent::Records(frame) => {
                let is_flush = bookmark.note_flush(frame.flushed);
                let clears = is_flush && self.rules.is_none();
                for prefix in self.config.cleared_prefixes().filter(|_| clears) {
                    let condition = Condition::Version(frame.flushed);
                    batch.push(Change::new(prefix.to_owned(), Action::Clear, condition));
                }
                let has_gap = frame
                    .forgotten
                    .is_some_and(|it| bookmark.review_copy(frame.shard, it, links.is_first));
                // The link of another shard may have delivered a later flush already.
                let changes = frame.changes.into_iter();
                let flushed = bookmark.flushed().filter(|_| self.consumer == Consumer::Mirror);
                let unflushed = changes.filter(|change| change.version() > flushed);
                unflushed.for_each(|change| batch.push(change));
                batch.rejected.extend(frame.rejected);
                if let Some(position) = frame.position {
                    bookmark.advance(frame.shard, position);
                }
                links.caught_up[usize::from(frame.shard)] |= frame.is_end_of_log;
                if !links.caught_up.contains(&false) {
                    links.errors = 0;
                }
                if clears {
                    self.copy_again(Some(group), false);
                } else if is_flush && self.consumer.misses_flushed_changes() {
                    // Only reported: otherwise two bridges could flush each other's site in turn.
                    Gap::in_source("this site was flushed")
                        .report(&self.cx.name, &self.cx.progress);
                }
                if has_gap {
                    self.handle_gap("a group has dropped changes before they were copied")?;
                }
            }
            LinkEvent::Failed(error) if links.errors >= REDIALS_MAX => return Err(error),
            LinkEvent::Failed(error) => {
                if links.errors == 0 {
                    tracing::warn!("{error}; reconnecting");
                }
                let (primary, errors) = (links.primary.clone(), links.errors + 1);
                self.subscribe(group, primary, errors);
            }
        }
        Ok(())
    }
}
