//! Checks the order of the frames that change this node's records, and starts to apply them.

use super::{CurrentFrame, LogReceiver, PendingFrame, Shards};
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
