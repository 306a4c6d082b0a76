//! Executes the commands of one UDP datagram, without a socket or a clock.
//!
//! Each datagram has a separate session, which executes one command at a time because each reply is
//! sent as a separate message. A command starts when the reply to the previous one is complete,
//! even if that one waits for another worker. An incomplete command at the end of the datagram is
//! discarded.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, ShardId};

use super::{Session, SessionProgress};
use crate::context::SessionContext;
use crate::limits::UDP_REPLY_BYTES_MAX;

/// The state of one datagram's commands. Call [`Datagram::begin`] once, then
/// [`Datagram::handle_outcome`] for each outcome until the result is no longer
/// [`DatagramStage::Waiting`].
pub struct Datagram {
    session: Session,
    output: SendBuffer,
    /// The reply to the current command so far.
    reply: SendBuffer,
}

/// The reply to one command.
pub enum DatagramReply<'o> {
    /// The complete reply.
    Complete(&'o SendBuffer),
    /// The reply is longer than the limit and is not sent.
    TooLarge,
}

/// The progress of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatagramStage {
    /// A command waits for the outcome of a write, or for the flash tier.
    Waiting,
    /// Every command was executed.
    Done,
    /// All complete commands were executed. The last command was incomplete and was discarded.
    Truncated,
}

impl Datagram {
    /// Creates the state for a new datagram.
    pub fn new() -> Self {
        Self {
            session: Session::of_datagram(),
            output: SendBuffer::default(),
            reply: SendBuffer::default(),
        }
    }

    /// Executes `commands`. Calls `on_reply` with each reply that is not empty.
    pub fn begin(
        &mut self,
        commands: &[u8],
        context: &mut SessionContext<'_>,
        on_reply: impl FnMut(DatagramReply<'_>),
    ) -> DatagramStage {
        let progress = self.session.handle_bytes(commands, context, &mut self.output);
        self.resume(progress, context, on_reply)
    }

    /// Handles the outcome of a write to `shard` and executes the remaining commands.
    pub fn handle_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
        on_reply: impl FnMut(DatagramReply<'_>),
    ) -> DatagramStage {
        self.session.record_outcome(shard, outcome, context, &mut self.output);
        self.resume(SessionProgress::Hold, context, on_reply)
    }

    /// Ends a wait for the flash tier and executes the remaining commands.
    pub fn handle_flash(
        &mut self,
        context: &mut SessionContext<'_>,
        on_reply: impl FnMut(DatagramReply<'_>),
    ) -> DatagramStage {
        self.session.end_flash_wait(context, &mut self.output);
        self.resume(SessionProgress::Hold, context, on_reply)
    }

    fn resume(
        &mut self,
        mut progress: SessionProgress,
        context: &mut SessionContext<'_>,
        mut on_reply: impl FnMut(DatagramReply<'_>),
    ) -> DatagramStage {
        while self.session.writes_waiting() == 0 {
            self.collect();
            if !self.session.is_within_command() {
                self.emit_reply(&mut on_reply);
            }
            match progress {
                SessionProgress::Hold | SessionProgress::WaitForMemory => {
                    progress = self.session.handle_resume(context, &mut self.output)
                }
                SessionProgress::Receive if self.session.has_buffered_input() => {
                    return DatagramStage::Truncated;
                }
                SessionProgress::Receive | SessionProgress::Close => return DatagramStage::Done,
            }
        }
        DatagramStage::Waiting
    }

    /// Moves the session's output to `reply`, so that the session has space to continue. Bytes
    /// over the limit are discarded, because the reply will not be sent.
    fn collect(&mut self) {
        let end = self.output.bytes.len();
        if self.reply.len() <= UDP_REPLY_BYTES_MAX {
            self.reply.take(&mut self.output, 0..end);
        }
        self.output.clear();
    }

    fn emit_reply(&mut self, on_reply: &mut impl FnMut(DatagramReply<'_>)) {
        match self.reply.len() {
            0 => return,
            bytes if bytes <= UDP_REPLY_BYTES_MAX => on_reply(DatagramReply::Complete(&self.reply)),
            _ => on_reply(DatagramReply::TooLarge),
        }
        self.reply.clear();
    }
}

impl Default for Datagram {
    fn default() -> Self {
        Self::new()
    }
}
