//! The replies of a replica to its primary. Only the latest one of each kind is kept, so a primary
//! that does not read costs no memory.

use ringcache_engine::Version;
use ringcache_engine::send_buffer::SendBuffer;

use super::{LogReceiver, Phase, ReceiverEvent, Shards};
use crate::wire::frame::{self, FrameKind};
use crate::wire::liveness::Moment;
use crate::wire::message::{Ack, Refuse};

impl LogReceiver {
    /// Appends new replies to `out`. Must only be called when the previous output has been sent.
    pub(super) fn reply(
        &mut self,
        shards: &impl Shards,
        moment: Moment,
        out: &mut SendBuffer,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) {
        if let Some(sequence) = self.damaged.take() {
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::Nack, 0, sequence, &[]);
        }
        let relay_request = shards.relay_request();
        if self.is_peer && self.phase != Phase::Greeted && self.relay_request != relay_request {
            self.relay_request = relay_request;
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::Relay, 0, 0, &relay_request.to_bytes());
        }
        if let Some(reply) = self.usage.as_mut().and_then(|usage| usage.reply(shards, moment.at)) {
            self.sent += 1;
            frame::push(&mut out.bytes, FrameKind::UsageReply, 0, 0, &reply.to_bytes());
        }
        self.acknowledge(shards, moment, out, on_event);
        self.liveness.poll(moment, self.sent, &mut out.bytes);
    }

    /// Acknowledges everything that was applied since the last acknowledgement, in one frame.
    fn acknowledge(
        &mut self,
        shards: &impl Shards,
        moment: Moment,
        out: &mut SendBuffer,
        on_event: &mut impl FnMut(ReceiverEvent),
    ) {
        let is_following = self.phase == Phase::Following;
        let position = if is_following { self.progress.offset.position } else { Version::ZERO };
        let ack = Ack { sequence: self.applied, position };
        let is_behind = self.phase != Phase::Greeted && shards.delays_writers();
        let is_news = self.ack_pace.note_behind(is_behind, moment.at);
        if ack == self.last_ack && !is_news && !self.ack_pace.repeats(moment.at) {
            return;
        }
        self.counters.position.store(position.0, std::sync::atomic::Ordering::Release);
        if !self.ack_pace.admit(moment.at, is_news || !is_following || shards.is_semi_sync()) {
            return;
        }
        self.last_ack = ack;
        self.sent += 1;
        frame::push(&mut out.bytes, FrameKind::Ack, 0, is_behind.into(), &ack.to_bytes());
        on_event(ReceiverEvent::Applied(position));
    }

    /// Tells the primary that this node is shutting down, so that writes do not wait for it.
    pub fn announce_shutdown(&self, out: &mut SendBuffer) {
        frame::push(&mut out.bytes, FrameKind::Refuse, 0, 0, &[Refuse::Leaving as u8]);
    }

    pub(super) fn report_damage(&mut self, sequence: u64) {
        self.counters.nacks.add(1);
        self.pings_since_damage = Some(0);
        self.damaged = Some(sequence);
    }
}
