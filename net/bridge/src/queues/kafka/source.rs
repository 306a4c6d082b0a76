//! Reads a Kafka topic in a consumer group, and checks at each assignment that the partitions
//! continue where the group has stopped.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use rdkafka::Offset;
use rdkafka::error::RDKafkaErrorCode as Code;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::claim::{Claim, unix_millis};
use super::cursor::Cursor;
use super::errors::classify;
use super::member::GroupMember;
use super::positions::{FirstOffset, KafkaPosition, OFFSETS_ARE_GONE, OffsetFacts, ReadPosition};
use super::reader::{DrainEnd, TopicReader};
use super::rivals::{RIVAL, RivalWatch};
use super::settings::KafkaSourceConfig;
use super::topic::{self, Offsets, TopicProbe, TopicSettings};
use crate::cache::CacheConfig;
use crate::cancel;
use crate::change::{Batch, Change};
use crate::error::{Error, Result, with_timeout};
use crate::gap::{Gap, GapKind, Repair};
use crate::pipeline::{PipelineContext, Source};

const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Each position costs a write to the disk, so they are reported at most this often.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// The offsets of a partition, where it is read, and the cause of a gap before that.
type Resumption = (OffsetFacts, ReadPosition, Option<String>);

pub(crate) struct KafkaSource {
    config: KafkaSourceConfig,
    cx: PipelineContext,
    cache: Option<CacheConfig>,
    /// See [`KafkaSourceConfig::reader_id`].
    reader: u64,
    rivals: RivalWatch,
    probe: Arc<TopicProbe>,
    partitions: i32,
    /// Where a new group starts in each partition.
    first: Offsets,
    member: GroupMember,
    /// `None` until the partitions of the group's generation are checked.
    claim: Option<Claim>,
    position: KafkaPosition,
    /// The last position that was returned in a batch, and when.
    reported: (KafkaPosition, Option<Instant>),
    /// Whether the next claim continues in spite of a gap.
    accepts_gap: bool,
    settings: Option<TopicSettings>,
    /// The ends of the partitions, each with the Unix time in milliseconds before the request.
    samples: mpsc::Receiver<Result<(Offsets, u64)>>,
    sampled_at: Instant,
    _sampler: JoinSet<()>,
}

impl KafkaSource {
    pub(crate) async fn open(
        config: &KafkaSourceConfig,
        cx: &PipelineContext,
        saved: Option<&Value>,
        cache: Option<&CacheConfig>,
    ) -> Result<Self> {
        config.check()?;
        let (topic, group) = (config.access.topic.clone(), config.group.clone());
        let probe = Arc::new(TopicProbe::new(&config.access, cx)?);
        let partitions = probe.partitions().await?;
        let is_newest = config.first_offset() == FirstOffset::Newest;
        let first =
            probe.offsets(partitions, if is_newest { Offset::End } else { Offset::Beginning });
        let (first, name) = (first.await?, format!("kafka:{}", cx.name));
        cancel::wait_for_abandoned(&name).await;
        let member = GroupMember::new(
            &config.member_config(&cx.name, partitions)?,
            (&topic, partitions),
            &name,
            cx,
        )
        .await?;
        let saved = saved.and_then(|saved| KafkaPosition::deserialize(saved).ok());
        let position = saved.filter(|saved| saved.topic == topic && saved.group == group);
        let position = position.unwrap_or(KafkaPosition { topic, group, ..<_>::default() });
        let ((sender, samples), mut sampler) = (mpsc::channel(1), JoinSet::new());
        sampler.spawn(topic::sample_ends(Arc::clone(&probe), sender));
        let mut source = Self {
            config: config.clone(),
            cx: cx.clone(),
            cache: cache.cloned(),
            reader: config.reader_id(cache).await?,
            rivals: RivalWatch::default(),
            probe,
            partitions,
            first,
            member,
            claim: None,
            reported: (position.clone(), None),
            position,
            accepts_gap: false,
            settings: None,
            samples,
            sampled_at: Instant::now(),
            _sampler: sampler,
        };
        if cx.dry_run {
            source.check().await?;
        }
        Ok(source)
    }

    /// Takes all partitions, because joining the group would take them from its members. Fetches
    /// once, because metadata needs fewer rights.
    async fn check(&mut self) -> Result<()> {
        self.member.state().partitions = Some((0..self.partitions).collect());
        while self.claim.is_none() {
            self.apply_on_gap()?;
            self.follow_group().await?;
        }
        let offsets = self.claim.as_ref().map(Claim::offsets).unwrap_or_default();
        let reader = TopicReader::open(&self.config.access, &self.config.group, &offsets)?;
        reader.drain(self.cx.timeout / 4, |_| false).await.map(drop)
    }

    async fn resume(&self) -> Result<Vec<Resumption>> {
        let committed = self.member.offsets(self.cx.timeout / 2).await?;
        let oldest = self.probe.offsets(self.partitions, Offset::Beginning).await?;
        let ends = self.probe.offsets(self.partitions, Offset::End).await?;
        let notes = || committed.iter().filter_map(|facts| facts.note.as_ref());
        let counts = notes().chain(self.position.committed.values()).map(|it| it.first_partitions);
        let first_partitions = counts.min().unwrap_or(self.partitions);
        let repair = notes().map(|note| note.repair).max().unwrap_or(0);
        let resume = |(id, facts): (i32, &OffsetFacts)| {
            let saved = self.position.committed.get(&id);
            let is_new = facts.committed.is_none() && saved.is_none() && id < first_partitions;
            if is_new && self.config.first_offset() == FirstOffset::Refused {
                return Err(Error::fatal(
                    "auto.offset.reset is error: set the offsets of the group",
                ));
            }
            let facts = OffsetFacts { oldest: oldest[&id], end: ends[&id], ..*facts };
            let (next, now) = (self.first[&id].min(facts.end), unix_millis());
            let first = ReadPosition {
                next,
                read_until: now,
                origin: now,
                reader: self.reader,
                first_partitions,
                repair,
                is_exact: true,
                ..ReadPosition::default()
            };
            let (position, gap) = facts.resume(id, saved, first);
            Ok((facts, position, gap))
        };
        (0..).zip(&committed).map(resume).collect()
    }

    /// Returns whether `claim` has the partitions that the group has assigned.
    async fn follow_group(&mut self) -> Result<bool> {
        let (generation, ids) = self.read_group()?;
        if self.claim.as_ref().is_some_and(|claim| claim.generation == generation) {
            return Ok(true);
        }
        self.claim = None;
        let Some(ids) = ids else {
            tokio::time::sleep(GROUP_POLL_INTERVAL).await;
            return Ok(false);
        };
        if self.probe.partitions().await? > self.partitions {
            self.member.state().leaves = self.config.chooses_instance();
            return Err(more_partitions());
        }
        let all = self.resume().await?;
        let own = ids.iter().map(|id| all.get(*id as usize).map(|found| (*id, found)));
        let own: Vec<_> = own.collect::<Option<_>>().ok_or_else(more_partitions)?;
        let saved = &self.position.committed;
        let is_lost =
            (0..).zip(&all).any(|(id, it)| saved.get(&id).is_some_and(|old| it.0.has_lost(old)));
        let gap =
            is_lost.then_some(OFFSETS_ARE_GONE).or(own.iter().find_map(|(_, it)| it.2.as_deref()));
        if let Some(cause) = gap.filter(|_| !self.accepts_gap) {
            self.note_gap(cause);
            return Ok(false);
        }
        self.check_readers(own.iter().map(|it| it.1))?;
        // A repair is announced only after its clear, which would undo the work of other bridges.
        let mut repair = all.iter().map(|it| it.1.repair).max().unwrap_or(0);
        if self.position.repair.is_some_and(|own| !own.deletes_keys) {
            repair = unix_millis().max(repair + 1);
        }
        let has_grown =
            (0..).zip(&all).any(|(id, it)| it.0.committed.is_none() && id >= it.1.first_partitions);
        let mut claim = Claim::new(generation, self.partitions, &self.cx);
        let added = (0..)
            .zip(&all)
            .filter(|(id, it)| *id >= it.1.first_partitions && self.config.writes_to_cache);
        claim.grown =
            added.map(|(id, it)| (it.1.origin, Reverse(id))).max().map(|(at, id)| (at, id.0));
        for (id, (facts, mut position, _)) in own.into_iter().map(|(id, it)| (id, it.clone())) {
            position.reader = self.reader;
            position.history.truncated =
                position.history.truncated.max(self.position.truncated.map_or(0, |it| it.1));
            if self.accepts_gap {
                position.read_until = unix_millis();
            }
            // The backlog of a key that has moved is in two partitions.
            if has_grown && self.config.writes_to_cache {
                position.replay_until = facts.end;
            }
            claim.add_partition(id, position, &facts, repair, self.config.writes_to_cache);
        }
        if std::mem::take(&mut self.accepts_gap) {
            self.position.committed.clear();
        }
        self.member.state().leaves =
            self.config.chooses_instance() && ids.len() < self.partitions as usize;
        self.claim = Some(claim);
        self.end_write();
        Ok(true)
    }

    /// Plans a repair if the messages before these positions went to another target.
    fn check_readers<'a>(&mut self, mut own: impl Iterator<Item = &'a Resumption>) -> Result<()> {
        // The watch of the target covers this bridge's own former cache.
        let was_own = |reader| self.position.committed.values().any(|it| it.reader == reader);
        let is_foreign = |(facts, it, _): &Resumption| {
            it.is_foreign(self.reader) && !was_own(it.reader) && it.next > facts.oldest
        };
        if self.position.repair.is_none() && own.any(is_foreign) {
            let cause = "the group was read for another cache or with another `key`";
            let gap = Gap::new(GapKind::LostChanges, cause);
            let repair = self.cx.handle_gap(&gap, self.config.on_gap(gap.kind))?;
            self.position.repair = Some(Repair { deletes_keys: false, ..repair });
        }
        Ok(())
    }

    /// Returns the generation of the group, and the partitions of this member.
    fn read_group(&mut self) -> Result<(u64, Option<Vec<i32>>)> {
        let mut state = self.member.state();
        if let Some(error) = state.failure.take() {
            let failure = classify(&error, &self.position.topic);
            if error.rdkafka_error_code() == Some(Code::FencedInstanceId)
                && self.config.chooses_instance()
            {
                self.config.has_twin.store(true, Ordering::Relaxed);
                return Err(Error::transient("another bridge has this host name and `state`"));
            }
            return Err(failure);
        }
        let timeless =
            |(id, it): (&i32, &ReadPosition)| (*id, ReadPosition { read_until: 0, ..*it });
        // Notes that show a gap must not replace those by which it is found.
        if self.claim.as_ref().is_some_and(|claim| claim.generation == state.generation) {
            self.position.committed.extend(state.notes.iter().map(timeless));
        }
        self.claim.take_if(|_| state.is_outdated);
        Ok((state.generation, state.partitions.clone()))
    }

    async fn watch_rivals(&mut self) -> Result<()> {
        let had_suspect = self.rivals.has_suspect();
        let has_rival = self.rivals.look(&self.member.state().notes, self.reader, Instant::now());
        let is_news = has_rival || self.rivals.has_suspect() && !had_suspect;
        let reader = self.config.reader_id(self.cache.as_ref());
        if is_news && with_timeout(self.cx.timeout, "the cache", reader).await? != self.reader {
            return Err(Error::transient("the cache was replaced"));
        }
        if has_rival { Err(Error::fatal(RIVAL)) } else { Ok(()) }
    }

    /// Discards what was read since the last write.
    fn note_gap(&mut self, cause: &str) {
        let cause = format!("Kafka topic {}: {cause}", self.position.topic);
        (self.claim, self.position.gap) = (None, Some(cause));
    }

    fn apply_on_gap(&mut self) -> Result<()> {
        if let Some(gap) = self.position.gap.take().map(Gap::in_source) {
            let repair = self.cx.handle_gap(&gap, self.config.on_gap(gap.kind))?;
            self.position.repair = repair.deletes_keys.then_some(repair).or(self.position.repair);
            (self.claim, self.accepts_gap) = (None, true);
        }
        Ok(())
    }

    /// Compares the cursors with the ends of their partitions.
    fn note_sample(&mut self) -> Result<()> {
        let now = Instant::now();
        match self.samples.try_recv() {
            Ok(Ok((ends, _))) if ends.len() > self.partitions as usize => {
                self.member.state().leaves = self.config.chooses_instance();
                return Err(more_partitions());
            }
            Ok(Ok((ends, millis))) => {
                self.sampled_at = now;
                for (id, cursor) in self.claim.iter_mut().flat_map(|claim| &mut claim.cursors) {
                    cursor.note_end(ends.get(id).copied().unwrap_or(i64::MAX), now, millis);
                }
                if self.claim.as_ref().is_some_and(|it| !it.cursors.values().any(Cursor::is_behind))
                {
                    self.cx.progress.update(|counts| counts.lag = Some(Duration::ZERO));
                }
            }
            Ok(Err(error)) if !error.is_transient() || now - self.sampled_at > self.cx.timeout => {
                return Err(error);
            }
            _ => {}
        }
        if let Some(claim) = &self.claim {
            let moved_at = claim.cursors.values().map(|cursor| cursor.moved_at).min();
            self.cx.progress.update(|it| it.source_moved_at = moved_at.or(Some(self.sampled_at)));
        }
        Ok(())
    }

    /// Returns the next messages, unless they follow a gap.
    async fn read_claim(&mut self) -> Result<Batch> {
        let (mut batch, Some(claim)) = (Batch::default(), &mut self.claim) else {
            return Ok(Batch::default());
        };
        batch.changes.extend(claim.follow_truncate(&self.config, &self.member.state().notes));
        let mut gap = None;
        match claim.read(&self.config, &mut batch).await? {
            DrainEnd::Pause | DrainEnd::EndOfPartition => {}
            DrainEnd::OutOfRange(reason) => gap = Some(reason),
            // The next read meets the damage again, after these changes are written.
            DrainEnd::Damage(_) if !batch.changes.is_empty() => {}
            DrainEnd::Damage(reason) => {
                let ends = self.probe.offsets(self.partitions, Offset::End).await?;
                let skipping = claim.skip_damage(&self.config, &ends, &reason, self.cx.timeout);
                batch.rejected.push(skipping.await?);
            }
        }
        if let Some(age) = claim.cursors.values_mut().filter_map(Cursor::take_hole_age).max() {
            let settings = match self.settings {
                Some(settings) => settings,
                None => *self.settings.insert(topic::describe(&self.config.access).await?),
            };
            if settings.tombstone_retention().is_some_and(|retention| age > retention) {
                gap = Some(format!(
                    "compaction has removed messages that were unread for {} s, which is longer \
                     than the topic keeps tombstones (delete.retention.ms)",
                    age.as_secs()
                ));
            }
        }
        let Some(cause) = gap else { return Ok(batch) };
        self.note_gap(&cause);
        Ok(Batch::default())
    }

    /// Waits for a lease. Returns false if the partitions are no longer those of `claim`.
    async fn begin_write(&mut self) -> Result<bool> {
        let started = Instant::now();
        loop {
            let (generation, _) = self.read_group()?;
            let Some(claim) = self.claim.as_ref().filter(|it| it.generation == generation) else {
                return Ok(false);
            };
            if self.cx.dry_run || claim.cursors.is_empty() || self.member.begin_write(generation) {
                return Ok(true);
            }
            if started.elapsed() > self.cx.timeout {
                return Err(Error::timeout("the coordinator of the Kafka group", self.cx.timeout));
            }
            tokio::time::sleep(GROUP_POLL_INTERVAL).await;
        }
    }

    fn end_write(&self) {
        let claim = self.claim.as_ref().filter(|_| !self.cx.dry_run);
        self.member.end_write(claim.map(|claim| (claim.generation, claim.positions())));
    }

    /// A gap is saved before it is handled, and a repair before it begins.
    fn due_position(&mut self) -> Option<Value> {
        let (reported, at) = &self.reported;
        let is_urgent =
            reported.gap != self.position.gap || reported.repair != self.position.repair;
        let is_due = is_urgent || at.is_none_or(|at| at.elapsed() >= CHECKPOINT_INTERVAL);
        (is_due && *reported != self.position).then(|| {
            self.reported = (self.position.clone(), Some(Instant::now()));
            serde_json::json!(self.position)
        })
    }
}

#[async_trait(?Send)]
impl Source for KafkaSource {
    /// Reading again restores lost changes too, so no key is deleted.
    fn repair(&mut self, _: Repair) {
        self.position.repair.get_or_insert(Repair { deletes_keys: false, refills: false });
    }

    async fn activate(&mut self) -> Result<()> {
        self.cx.progress.update(|counts| *counts.source_moved_at.get_or_insert(Instant::now()));
        if self.cx.dry_run {
            return Ok(());
        }
        self.apply_on_gap()?;
        self.rivals
            .wait_out(&self.member, self.reader, &self.position.committed, self.cx.timeout / 2)
            .await?;
        // Joining takes seconds. A restart in that time must not move the start of a new group.
        let all = (0..).zip(self.resume().await?).filter(|_| self.position.committed.is_empty());
        let new = all.filter(|(_, (facts, _, gap))| facts.committed.is_none() && gap.is_none());
        self.member.join(new.map(|(id, (_, position, _))| (id, position)).collect()).await
    }

    async fn read(&mut self) -> Result<Option<Batch>> {
        loop {
            if let Some(position) = self.due_position() {
                return Ok(Some(Batch { position: Some(position), ..Batch::default() }));
            }
            if self.position.gap.is_some() {
                self.apply_on_gap()?;
                continue;
            }
            self.note_sample()?;
            self.watch_rivals().await?;
            if !self.follow_group().await? {
                continue;
            }
            let has_partitions = self.claim.as_ref().is_some_and(|it| !it.cursors.is_empty());
            if let Some(repair) = self.position.repair.filter(|_| has_partitions) {
                // The lease shows that the group has the offsets of this claim.
                if !self.begin_write().await? {
                    continue;
                }
                self.position.repair =
                    repair.deletes_keys.then_some(Repair { deletes_keys: false, refills: false });
                self.claim.take_if(|_| repair.deletes_keys);
                let changes = Vec::from_iter(repair.clear(self.config.prefix()));
                return Ok(Some(Batch {
                    changes,
                    position: self.due_position(),
                    ..Batch::default()
                }));
            }
            let batch = self.read_claim().await?;
            if batch.changes.is_empty() && batch.rejected.is_empty() {
                self.end_write();
            } else if self.begin_write().await? {
                return Ok(Some(Batch { position: self.due_position(), ..batch }));
            }
        }
    }

    async fn attend(&mut self) -> Error {
        let is_exempt =
            self.cx.dry_run || self.claim.as_ref().is_none_or(|it| it.cursors.is_empty());
        // Nothing is written between two polls, so the end of the lease needs no timer.
        std::future::poll_fn(|_| match is_exempt || self.member.state().has_lease() {
            true => Poll::Pending,
            false => {
                Poll::Ready(Error::transient("the Kafka group may have reassigned the partitions"))
            }
        })
        .await
    }

    /// Another bridge may have written newer values, which only a version would have protected.
    fn retract(&self, changes: &[Change]) -> Vec<Change> {
        changes.iter().filter_map(Change::retraction).collect()
    }

    async fn commit(&mut self) -> Result<()> {
        self.end_write();
        if let Some(millis) = self.claim.as_mut().and_then(|claim| claim.produced_at.take()) {
            let lag = Duration::from_millis(unix_millis().saturating_sub(millis));
            self.cx.progress.update(|counts| counts.lag = Some(lag));
        }
        Ok(())
    }
}

fn more_partitions() -> Error {
    Error::transient("the Kafka topic has more partitions than before")
}
