//! Turns the results that a session has waited for into replies: those of writes, of the upstream
//! and of the flash tier.

use ringcache_engine::send_buffer::SendBuffer;
use ringcache_engine::{Outcome, ShardId};

use super::{Session, SessionProgress};
use crate::command;
use crate::context::SessionContext;
use crate::fetch::FetchRequest;

impl Session {
    /// Accepts the outcome of a write that went to `shard`, then resumes processing buffered input.
    pub fn handle_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.record_outcome(shard, outcome, context, output);
        self.resume(context, output)
    }

    pub(super) fn record_outcome(
        &mut self,
        shard: ShardId,
        outcome: &Outcome,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) {
        self.pending_replies.handle_outcome(shard, outcome);
        self.encode_ready_replies(context, output);
    }

    /// Accepts the result of a read from the upstream, then resumes processing buffered input.
    pub fn handle_fetched(
        &mut self,
        request: &FetchRequest,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.pending_replies.handle_fetched(request.number, &request.outcome);
        self.encode_ready_replies(context, output);
        self.resume(context, output)
    }

    /// Whether a command waits for [`Session::handle_flash`].
    pub fn waits_for_record(&self) -> bool {
        self.pending_replies.flash_wait.is_some()
    }

    /// Ends a wait for the flash tier, then resumes processing buffered input. Call this when the
    /// worker's reader has woken the session.
    pub fn handle_flash(
        &mut self,
        context: &mut SessionContext<'_>,
        output: &mut SendBuffer,
    ) -> SessionProgress {
        self.end_flash_wait(context, output);
        self.resume(context, output)
    }

    pub(super) fn end_flash_wait(&mut self, context: &SessionContext<'_>, output: &mut SendBuffer) {
        self.pending_replies.flash_wait = None;
        self.encode_ready_replies(context, output);
    }

    pub(super) fn encode_ready_replies(
        &mut self,
        context: &SessionContext<'_>,
        output: &mut SendBuffer,
    ) {
        let read_context = context.read_context();
        while let Some(ready) = self.pending_replies.next_ready() {
            let text = self.pending_replies.text(&ready);
            if let Err(unread) = command::encode_deferred_reply(&ready, text, read_context, output)
            {
                return self.pending_replies.await_record(
                    context.reader,
                    context.session_id,
                    unread,
                );
            }
            self.pending_replies.pop_ready(output);
        }
    }
}
