//! Checks the order of the frames that change this node's records, and starts to apply them.

use ringcache_engine::Version;

use super::{CurrentFrame, LogReceiver, PendingFrame, Phase, Shards};
use crate::limits::LINK_REWIND_PINGS_MAX;
use crate::log_receiver::batch::Batch;
use crate::log_receiver::shard_job::JobId;
use crate::wire::frame::{FLAG_COPY_END, FLAG_REWOUND, Frame};
use crate::wire::link_error::LinkError;
use crate::wire::liveness::Moment;
use crate::wire::message::parse_clear;

impl LogReceiver {
    /// Checks whether this is the next frame, and counts it. Returns false if it must be ignored:
    /// it is damaged or follows a damaged one, so the primary sends it again.
    fn accept(&mut self, frame: &Frame<'_>) -> Result<bool, LinkError> {
        let header = frame.header;
        if self.pings_since_damage.is_some() && header.flags & FLAG_REWOUND == 0 {
            return Ok(false);
        }
        self.pings_since_damage = None;
        if header.sequence != self.accepted + 1 {
            return Err(LinkError::Order(header.sequence));
        }
        if frame.is_intact {
            self.accepted = header.sequence;
        } else {
            self.report_damage(header.sequence);
        }
        Ok(frame.is_intact)
    }

    /// Number of accepted frames that the primary counts: the welcome and the records.
    fn received_frames(&self) -> u64 {
        self.accepted + u64::from(self.phase != Phase::Greeted)
    }

    /// Compares the `sequence` of a ping, the number of frames that the primary has sent, with the
    /// number received. After a damaged frame they differ until it is sent again. If the `Nack` was
    /// lost, that never happens, so only `LINK_REWIND_PINGS_MAX` pings are tolerated.
    pub(super) fn check_order(&mut self, sequence: u64) -> Result<(), LinkError> {
        let is_in_order = match &mut self.pings_since_damage {
            Some(pings) => {
                *pings += 1;
                *pings < LINK_REWIND_PINGS_MAX
            }
            None => sequence == self.received_frames(),
        };
        if is_in_order { Ok(()) } else { Err(LinkError::Order(sequence)) }
    }

    /// Evicts what the primary has evicted, and counts its reads.
    pub(super) fn follow_usage(
        &mut self,
        frame: &Frame<'_>,
        shards: &mut impl Shards,
    ) -> Result<(), LinkError> {
        if self.accept(frame)? {
            let usage = self.usage.as_mut().ok_or(LinkError::Unexpected(frame.header.kind))?;
            let (id, bytes) = (JobId::Frame(frame.header.sequence), frame.header.frame_bytes());
            let (jobs, position) = (usage.apply(frame.payload, id, shards)?, Version::ZERO);
            self.pending_bytes += bytes;
            self.pending.push_back(PendingFrame { id, bytes, position, ends_copy: false, jobs });
        }
        Ok(())
    }

    /// Begins to install a frame of records.
    pub(super) fn begin(
        &mut self,
        frame: &Frame<'_>,
        shards: &impl Shards,
        moment: Moment,
    ) -> Result<(), LinkError> {
        let header = frame.header;
        if !self.accept(frame)? {
            return Ok(());
        }
        if frame.is_too_large() {
            shards.note_too_large();
            let bytes = header.payload_bytes;
            self.counters.note_refused(
                moment.now,
                &format_args!("{bytes} bytes are too large for this node (-m)"),
            );
        }
        let (batch, position) = Batch::open(frame, moment.now)?;
        let ends_copy = header.flags & FLAG_COPY_END != 0;
        let bytes = header.frame_bytes();
        let sequence = header.sequence;
        let pending =
            PendingFrame { id: JobId::Frame(sequence), bytes, position, ends_copy, jobs: 0 };
        self.for_others.resize_with(usize::from(shards.count()), Vec::new);
        self.current = Some(CurrentFrame { sequence, batch, pending });
        Ok(())
    }

    /// Removes the records of some slots from all shards. Records that arrive later are installed
    /// after that.
    pub(super) fn clear(
        &mut self,
        frame: &Frame<'_>,
        shards: &mut impl Shards,
    ) -> Result<(), LinkError> {
        if self.accept(frame)? {
            let (clear, id) = (parse_clear(frame.payload)?, JobId::Frame(frame.header.sequence));
            self.progress.offset.reached = self.progress.offset.reached.max(clear.version);
            self.expect_job_per_shard(id, shards);
            shards.clear(self.part, clear, id);
        }
        Ok(())
    }
}
