//! Reads the partitions that the bridge holds in one generation of its group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rdkafka::Message as _;
use rdkafka::message::BorrowedMessage;

use super::cursor::{Cursor, next_version};
use super::history::MissingEvent;
use super::positions::{OffsetFacts, Positions, ReadPosition};
use super::reader::{DrainEnd, TopicReader};
use super::replay::ReplayFilter;
use super::settings::KafkaSourceConfig;
use super::topic::Offsets;
use crate::change::{Action, Batch, Change, Condition, Rejection, unix_time};
use crate::error::{Error, Result};
use crate::gap::{Gap, OnGap};
use crate::pipeline::PipelineContext;
use crate::queues::debezium::EventDecoder;
use crate::queues::message::{DecodedMessage, MessageKind};

/// The longest wait for messages, after which the source looks at its group and its topic.
const WAIT: Duration = Duration::from_millis(100);
/// After a crash, the first pass covers what can be read in this time. That is several times what
/// is written between two commits.
const REPEATS_SEARCH_TIME: Duration = Duration::from_secs(1);
const DAMAGE_ADVICE: &str = "a batch of messages is damaged, or unpacks to more than the property \
    receive.message.max.bytes";

const SECOND_SNAPSHOT: &str = "Debezium has begun another snapshot, which shows no deleted rows";
const LONE_TOMBSTONE: &str = "the key of a message without a body lacks the fields in `key`";

pub(super) struct Claim {
    pub(super) generation: u64,
    pub(super) cursors: BTreeMap<i32, Cursor>,
    /// The timestamp of the last message, in Unix milliseconds.
    pub(super) produced_at: Option<u64>,
    /// The Unix time in milliseconds at which partitions were last added, and their number before.
    pub(super) grown: Option<(u64, i32)>,
    partitions: i32,
    cx: PipelineContext,
    events: EventDecoder,
    warnings: BTreeSet<&'static str>,
    is_repairing: bool,
    reader: Option<TopicReader>,
    replay: Option<Replay>,
}

struct Replay {
    filter: ReplayFilter,
    started: Instant,
    /// The reader and its offsets, until the first pass is complete.
    first_pass: Option<(TopicReader, Offsets)>,
}

impl Claim {
    pub(super) fn new(generation: u64, partitions: i32, cx: &PipelineContext) -> Self {
        Self {
            generation,
            cursors: BTreeMap::new(),
            produced_at: None,
            grown: None,
            partitions,
            cx: cx.clone(),
            events: EventDecoder::default(),
            warnings: BTreeSet::new(),
            is_repairing: false,
            reader: None,
            replay: None,
        }
    }

    /// Rewinds the partition if it lacks the group's latest `repair`. With `hides_repeats`, the
    /// messages that a crashed bridge may have written restore no old values.
    pub(super) fn add_partition(
        &mut self,
        id: i32,
        mut position: ReadPosition,
        facts: &OffsetFacts,
        repair: u64,
        hides_repeats: bool,
    ) {
        if position.repair < repair {
            let (next, replay_until, read_until) = (facts.oldest, facts.end, unix_millis());
            position = ReadPosition { next, replay_until, read_until, repair, ..position };
            position.history = position.history.rewound();
        }
        self.is_repairing |= position.next < position.replay_until;
        if !std::mem::take(&mut position.is_exact) && hides_repeats {
            position.replay_until = facts.end;
        }
        let backlog_end = if position.next > facts.oldest { facts.end } else { 0 };
        self.cursors.insert(id, Cursor::new(position, backlog_end, Instant::now()));
    }

    pub(super) fn positions(&self) -> Positions {
        self.cursors.iter().map(|(id, cursor)| (*id, cursor.position)).collect()
    }

    pub(super) fn offsets(&self) -> Offsets {
        self.cursors.iter().map(|(id, cursor)| (*id, cursor.position.next)).collect()
    }

    /// Adds the next messages to `batch`, or waits briefly for some.
    pub(super) async fn read(
        &mut self,
        config: &KafkaSourceConfig,
        batch: &mut Batch,
    ) -> Result<DrainEnd> {
        if self.cursors.is_empty() {
            tokio::time::sleep(WAIT).await;
            return Ok(DrainEnd::Pause);
        }
        if !self.prepare_replay(config).await? {
            return Ok(DrainEnd::Pause);
        }
        let offsets = self.offsets();
        let open = || TopicReader::open(&config.access, &config.group, &offsets);
        let mut reader = self.reader.take().map_or_else(open, Ok)?;
        let (ends, now, mut failure) = (reader.maintain(&offsets)?, Instant::now(), None);
        for (id, cursor) in &mut self.cursors {
            cursor.skip_to(ends.get(id).copied().unwrap_or(0), now, unix_millis());
        }
        let accept = |message: &BorrowedMessage<'_>| {
            failure = self.add(config, message, batch, now).err();
            failure.is_none() && !batch.is_full()
        };
        let end = reader.drain(WAIT, accept).await?;
        self.reader = matches!(end, DrainEnd::Pause | DrainEnd::EndOfPartition).then_some(reader);
        failure.map_or(Ok(end), Err)
    }

    fn add(
        &mut self,
        config: &KafkaSourceConfig,
        message: &BorrowedMessage<'_>,
        batch: &mut Batch,
        now: Instant,
    ) -> Result<()> {
        let (id, offset, millis) = (message.partition(), message.offset(), timestamp(message));
        let Some(cursor) = self.cursors.get_mut(&id) else { return Ok(()) };
        if offset > cursor.position.next {
            cursor.skip_to(offset, now, unix_millis());
        }
        cursor.pass(offset + 1, now);
        let position = &mut cursor.position;
        position.version = next_version(position.version, offset, millis, self.partitions == 1);
        self.produced_at = Some(millis).filter(|millis| *millis > 0);
        let position = *position;
        let changes = self.interpret(config, message, batch)?;
        // The newer values of a key that has moved are in another partition. Only a first pass over
        // all of them finds those.
        let sees_all =
            self.cursors.len() == self.partitions as usize && offset < position.replay_until;
        let may_have_moved =
            !sees_all && self.grown.is_some_and(|(at, before)| id < before && millis <= at);
        let replay = self.replay.as_mut().filter(|_| offset < position.replay_until);
        let ranked = replay.map(|replay| (replay.filter.rank(id, millis), &replay.filter));
        for mut change in changes.into_iter().flatten() {
            if let Some((rank, filter)) = ranked
                && filter.is_outdated(id, rank, &change)?
            {
                continue;
            }
            if self.cursors[&id].position.history.is_truncated(millis) {
                change = Change { action: Action::Delete, ..change };
            }
            if config.version_from_offset && change.version().is_none() {
                change.condition = Condition::Version(position.version);
            }
            batch.push(may_have_moved.then(|| change.retraction()).flatten().unwrap_or(change));
        }
        Ok(())
    }

    /// Returns the changes of a message. Adds its rejection to `batch`, or the clear that it needs.
    fn interpret(
        &mut self,
        config: &KafkaSourceConfig,
        message: &BorrowedMessage<'_>,
        batch: &mut Batch,
    ) -> Result<[Option<Change>; 2]> {
        let (id, offset, millis) = (message.partition(), message.offset(), timestamp(message));
        let origin = || format!("topic {}, partition {id}, offset {offset}", config.access.topic);
        let (mut decoded, mut gap) = match config.decode(message, &mut self.events) {
            Ok(decoded) => (decoded, None),
            Err(reason) => (DecodedMessage::default(), Some((reason, OnGap::Stop))),
        };
        let position = &mut self.cursors.get_mut(&id).expect("the caller has found it").position;
        let key = message.key().unwrap_or_default();
        let missing =
            config.rule().and_then(|rule| position.history.note(&mut decoded, rule, (key, millis)));
        let is_snapshot = missing == Some(MissingEvent::SecondSnapshot);
        // Compaction has then removed the row's values too, and no earlier read has stored one.
        let is_history =
            millis < position.origin || self.is_repairing && offset < position.replay_until;
        match missing {
            Some(MissingEvent::SecondSnapshot) => gap = Some((SECOND_SNAPSHOT.into(), OnGap::Copy)),
            Some(_) if is_history && config.debezium.is_some() => {}
            Some(_) => gap = Some((LONE_TOMBSTONE.into(), OnGap::Stop)),
            None => {}
        }
        let mut clears = decoded.kind == MessageKind::Truncate;
        if let Some((reason, default)) = gap {
            let on_gap = config.on_gap.unwrap_or(if config.prefix().is_empty() {
                OnGap::Stop
            } else {
                default
            });
            clears = self
                .cx
                .handle_gap(&Gap::in_source(format!("{}: {reason}", origin())), on_gap)?
                .deletes_keys;
        }
        if clears {
            batch.push(self.truncate(config, Some(id), millis.saturating_sub(is_snapshot.into())));
        }
        if let Some(warning) = decoded.warning.filter(|warning| self.warnings.insert(warning)) {
            tracing::warn!("{}: {warning}", self.cx.name);
        }
        batch.rejected.extend(decoded.rejection.map(|reason| Rejection {
            origin: origin(),
            reason,
            key: None,
        }));
        Ok(decoded.changes)
    }

    /// Returns the clear for a truncate with this timestamp in the partition `from`.
    fn truncate(&mut self, config: &KafkaSourceConfig, from: Option<i32>, millis: u64) -> Change {
        for (id, Cursor { position, .. }) in
            self.cursors.iter_mut().filter(|it| it.1.position.history.truncated <= millis)
        {
            (position.history.truncated, position.history.had_truncate) =
                (millis, from == Some(*id));
        }
        let version = from
            .filter(|_| config.version_from_offset)
            .map(|id| self.cursors[&id].position.version);
        Change::new(
            config.prefix().to_owned(),
            Action::Clear,
            version.map_or(Condition::Always, Condition::Version),
        )
    }

    /// Returns a clear if another bridge has read a truncate, because this one may have written
    /// older rows since.
    pub(super) fn follow_truncate(
        &mut self,
        config: &KafkaSourceConfig,
        notes: &Positions,
    ) -> Option<Change> {
        let latest = notes.values().map(|note| note.history.truncated).max()?;
        let is_new = self.cursors.values().any(|it| it.position.history.truncated < latest);
        is_new.then(|| self.truncate(config, None, latest))
    }

    /// Takes one step of the first pass of a replay. Returns true if that pass is complete.
    async fn prepare_replay(&mut self, config: &KafkaSourceConfig) -> Result<bool> {
        let until =
            |id: &i32| self.cursors.get(id).map_or(0, |cursor| cursor.position.replay_until);
        let mut replayed = self.offsets();
        replayed.retain(|id, next| *next < until(id));
        if replayed.is_empty() {
            self.replay = None;
            return Ok(true);
        }
        let replay = match &mut self.replay {
            Some(replay) => replay,
            none => {
                let reader = TopicReader::open(&config.access, &config.group, &replayed)?;
                none.insert(Replay {
                    filter: ReplayFilter::new()?,
                    started: Instant::now(),
                    first_pass: Some((reader, replayed)),
                })
            }
        };
        let Replay { filter, first_pass: Some((reader, offsets)), .. } = replay else {
            return Ok(true);
        };
        for (id, end) in reader.maintain(offsets)? {
            offsets.entry(id).and_modify(|next| *next = end.max(*next));
        }
        let (started, mut result) = (Instant::now(), Ok(()));
        let note = |message: &BorrowedMessage<'_>| {
            let id = message.partition();
            offsets.insert(id, message.offset() + 1);
            if message.offset() < until(&id) {
                let rank = filter.rank(id, timestamp(message));
                let DecodedMessage { mut changes, kind, .. } =
                    config.decode(message, &mut self.events).unwrap_or_default();
                if kind == MessageKind::Truncate {
                    changes[1] = Some(Change::new(
                        config.prefix().to_owned(),
                        Action::Clear,
                        Condition::Always,
                    ));
                }
                result = changes.iter().flatten().try_for_each(|it| filter.note(id, rank, it));
            }
            result.is_ok() && started.elapsed() < WAIT * 2
        };
        // Damage or a missing offset ends the first pass. The second pass reports it.
        let continues =
            matches!(reader.drain(WAIT, note).await?, DrainEnd::Pause | DrainEnd::EndOfPartition);
        let is_late = !self.is_repairing && replay.started.elapsed() > REPEATS_SEARCH_TIME;
        if !continues || is_late || offsets.iter().all(|(id, next)| *next >= until(id)) {
            for (id, cursor) in &mut self.cursors {
                let until = &mut cursor.position.replay_until;
                *until = offsets.get(id).map_or(0, |reached| *reached.min(until));
            }
            filter.start_second_pass();
            replay.first_pass = None;
        }
        result.map(|()| false)
    }

    /// Passes over the damaged batch at which [`Self::read`] has ended, and returns its rejection.
    pub(super) async fn skip_damage(
        &mut self,
        config: &KafkaSourceConfig,
        ends: &Offsets,
        reason: &str,
        timeout: Duration,
    ) -> Result<Rejection> {
        let KafkaSourceConfig { access, group, .. } = config;
        let found = TopicReader::find_damage(access, group, &self.offsets(), ends, timeout).await?;
        let found = found.and_then(|(id, next)| Some((id, next, self.cursors.get_mut(&id)?)));
        let Some((id, next, cursor)) = found else {
            return Err(Error::transient(format!("a fetch from Kafka was damaged: {reason}")));
        };
        let offsets = format!("offsets {} to {}", cursor.position.next, next - 1);
        cursor.pass(next, Instant::now());
        let origin = format!("topic {}, partition {id}, {offsets}", access.topic);
        Ok(Rejection { origin, reason: format!("{DAMAGE_ADVICE} ({reason})"), key: None })
    }
}

/// Returns 0 for a message without a timestamp.
fn timestamp(message: &BorrowedMessage<'_>) -> u64 {
    message.timestamp().to_millis().and_then(|millis| millis.try_into().ok()).unwrap_or(0)
}

pub(super) fn unix_millis() -> u64 {
    unix_time().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_replayed_for_a_repair_and_filtered_after_a_crash() {
        let facts = OffsetFacts { oldest: 2, end: 9, ..OffsetFacts::default() };
        for (is_exact, repair, is_cache, expected) in [
            (true, 0, true, (5, 0)),
            (false, 0, true, (5, 9)),
            (false, 0, false, (5, 0)),
            (true, 1, false, (2, 9)),
        ] {
            let (name, dry_run, timeout, progress) = Default::default();
            let mut claim = Claim::new(0, 1, &PipelineContext { name, dry_run, timeout, progress });
            let position = ReadPosition { next: 5, is_exact, ..ReadPosition::default() };
            claim.add_partition(0, position, &facts, repair, is_cache);
            let ReadPosition { next, replay_until, is_exact, .. } = claim.cursors[&0].position;
            assert_eq!(((next, replay_until), is_exact), (expected, false));
            assert_eq!(claim.is_repairing, repair > 0);
        }
    }
}
