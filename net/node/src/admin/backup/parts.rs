//! The commands with which another program backs up this node or its cluster over the network.

use std::io::{self, Write};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ring::digest;
use ringcache_cluster::{Group, SlotRange, Topology};
use ringcache_engine::limits::SLOTS;
use ringcache_engine::{HashRange, HashSeed, Slot, SlotCursor, Version};
use ringcache_monitor::admin::{
    BackupLayout, DATA_BYTES_MAX, PartOrigin, PartOutcome, PartOwner, PartSummary, Piece,
};
use ringcache_worker::identity;
use ringcache_worker::tasks::Stopped;

use super::scope::{Scope, ScopeContext};
use super::slot_ranges;
use crate::admin::{AdminError, ProgressSink};
use crate::backup::format::{BackupFileKind, BackupHeader};
use crate::backup::take::BackupSource;
use crate::backup::walk::{self, Walk};
use crate::backup::{BackupError, BackupWriter};
use crate::cluster::{Cluster, NotHeld};
use crate::limits::{BACKUP_PARTS_MAX, BACKUP_PIECES_MAX};

/// A part that finds few records still sends something at this interval.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Says which node has which slots.
pub fn layout(
    source: &BackupSource<'_>,
    cluster: Option<&Cluster>,
) -> Result<BackupLayout, AdminError> {
    let record_bytes = source.record_bytes();
    let Some(cluster) = cluster else {
        let owners = vec![PartOwner { address: None, slots: vec![(0, SLOTS as u16 - 1)] }];
        let origin = origin(source, None);
        return Ok(BackupLayout { origin, owners, holders: vec![], record_bytes });
    };
    let topology = cluster.call(|node, _| node.topology().cloned()).map_err(|_| Stopped)?;
    let topology = topology.ok_or_else(|| AdminError::new(NotHeld::NoMember.to_string()))?;
    let owners = topology.groups.iter().filter_map(|group| {
        let primary = topology.node(group.primary).filter(|primary| primary.is_up)?;
        let ranges = topology.slots.of_group(group.id);
        let slots: Vec<_> = ranges.map(|range| (range.first, range.end() - 1)).collect();
        (!slots.is_empty()).then(|| PartOwner { address: Some(primary.address.to_string()), slots })
    });
    let has_slots = |group: &&Group| topology.slots.of_group(group.id).next().is_some();
    let holders = topology.groups.iter().filter(has_slots).map(|group| {
        let nodes = group.in_sync.iter().chain([&group.primary]);
        nodes.map(|node| format!("{:016x}", node.0)).collect()
    });
    let (owners, holders) = (owners.collect(), holders.collect());
    Ok(BackupLayout { origin: origin(source, Some(&topology)), owners, holders, record_bytes })
}

fn origin(source: &BackupSource<'_>, topology: Option<&Topology>) -> PartOrigin {
    let input = [b"ringcache: the fingerprint of a seed", &HashSeed::own().0.to_le_bytes()[..]];
    let hash = digest::digest(&digest::SHA256, &input.concat());
    let start = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    PartOrigin {
        cluster: topology.map(|topology| format!("{:016x}", topology.cluster.0)),
        epoch: topology.map_or(0, |topology| topology.epoch),
        seed: format!("{:016x}", u64::from_be_bytes(*start)),
        last_loss: topology.and_then(Topology::last_loss),
        flushed: Some(source.engine.flushed().0),
    }
}

/// A valid request for a part.
pub struct PartRequest {
    slots: Vec<SlotRange>,
    keys: HashRange,
    compresses: bool,
}

impl PartRequest {
    /// Errors: the slots or the piece do not exist.
    pub fn new(slots: &[(u16, u16)], piece: Piece, compresses: bool) -> Result<Self, AdminError> {
        let Piece { number, count } = piece;
        let keys = (number < count && count <= BACKUP_PIECES_MAX)
            .then(|| HashRange::part(number, count))
            .ok_or_else(|| {
                AdminError::new(format!(
                    "a piece's number must be below its count, which is at most {BACKUP_PIECES_MAX}"
                ))
            })?;
        Ok(Self { slots: slot_ranges(slots)?, keys, compresses })
    }
}

/// Counts the parts that a node is sending.
#[derive(Debug, Default)]
pub struct RunningParts(AtomicUsize);

impl RunningParts {
    /// Sends a part, unless [`BACKUP_PARTS_MAX`] are running.
    ///
    /// Errors: a record is corrupted; the reader has gone or is too slow; the node is stopping.
    pub(in crate::admin) fn send(
        &self,
        request: &PartRequest,
        source: &BackupSource<'_>,
        context: ScopeContext<'_>,
        sink: &mut ProgressSink<'_>,
    ) -> Result<PartOutcome, AdminError> {
        let one_more = |running| (running < BACKUP_PARTS_MAX).then_some(running + 1);
        if self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).is_err() {
            return Ok(PartOutcome::Busy);
        }
        let result = write_part(request, source, context, DataStream::new(sink));
        self.0.fetch_sub(1, Ordering::Relaxed);
        match result {
            Ok(summary) => Ok(PartOutcome::Complete(summary)),
            Err(BackupError::Incomplete(reason)) => Ok(PartOutcome::NotServed { reason }),
            Err(error) => {
                tracing::warn!("cannot send a part of a backup: {error}");
                Err(error.into())
            }
        }
    }
}

fn write_part(
    request: &PartRequest,
    source: &BackupSource<'_>,
    context: ScopeContext<'_>,
    output: DataStream<'_, '_>,
) -> Result<PartSummary, BackupError> {
    let scope = Scope::begin(context, &request.slots)?;
    // A replica may lag behind writes that were acknowledged before the backup began.
    if scope.holding().is_some_and(|holding| !holding.is_primary()) {
        return Err(BackupError::Incomplete("this node is a replica".to_owned()));
    }
    if scope.slots.len() < request.slots.iter().map(|range| u32::from(range.count)).sum() {
        return Err(NotHeld::Moved.into());
    }
    let no_positions = vec![Version::ZERO; source.tasks.workers().into()];
    let header = BackupHeader {
        kind: BackupFileKind::Slots,
        identity: identity::random_word(),
        base: 0,
        history: source.backups.history(),
        unix_millis: source.clock.now().unix_millis,
        first: Slot(request.slots[0].first),
        last: Slot(request.slots[request.slots.len() - 1].end() - 1),
        since: no_positions.clone(),
    };
    let unsent = |error: io::Error| BackupError::Records(error.into());
    let mut writer = BackupWriter::new(output, &header, request.compresses).map_err(unsent)?;
    let cursor = SlotCursor::within(request.keys).only(scope.slots.clone());
    let walks = no_positions.iter().map(|start| Walk::Slots(cursor.clone(), *start)).collect();
    walk::write_all(source.tasks, walks, &mut writer, |writer| {
        scope.check()?;
        writer.output().show_life().map_err(unsent)
    })?;
    if let Some(doubt) = scope.doubt()? {
        return Err(BackupError::Incomplete(doubt.to_owned()));
    }
    let closed = writer.close(no_positions, source.clock.now().unix_millis);
    let (written, mut output) = closed.map_err(BackupError::Records)?;
    output.flush().map_err(unsent)?;
    Ok(PartSummary {
        origin: origin(source, scope.holding().map(|holding| &*holding.topology)),
        identity: format!("{:016x}", header.identity),
        records: written.totals.records,
        record_bytes: written.totals.bytes,
        file_bytes: written.file_bytes,
        digest: format!("{:016x}", written.totals.digest),
    })
}

/// Collects the bytes of a file, and sends them as replies of at most [`DATA_BYTES_MAX`].
struct DataStream<'s, 'c> {
    sink: &'s mut ProgressSink<'c>,
    buffer: Vec<u8>,
    sent_at: Instant,
}

impl<'s, 'c> DataStream<'s, 'c> {
    fn new(sink: &'s mut ProgressSink<'c>) -> Self {
        Self { sink, buffer: Vec::with_capacity(DATA_BYTES_MAX), sent_at: Instant::now() }
    }

    fn show_life(&mut self) -> io::Result<()> {
        if self.sent_at.elapsed() < SILENCE_MAX { Ok(()) } else { self.flush() }
    }
}

impl Write for DataStream<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == DATA_BYTES_MAX {
            self.flush()?;
        }
        let fitting = &bytes[..bytes.len().min(DATA_BYTES_MAX - self.buffer.len())];
        self.buffer.extend_from_slice(fitting);
        Ok(fitting.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.sink.send_data(&self.buffer)?;
        self.buffer.clear();
        self.sent_at = Instant::now();
        Ok(())
    }
}
