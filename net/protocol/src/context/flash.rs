//! Commands that wait for the flash tier.
//!
//! A command that needs the disk is not executed. Its session parses nothing more until the worker
//! calls `Session::handle_flash`, and then repeats it. A reply that reads its record waits in the
//! same way.

use ringcache_engine::{KeyHash, Lookup, UnreadRecord};

use super::command::CommandContext;
use super::pending_replies::FlashWait;
use crate::limits::FLASH_AHEAD_BYTES_MAX;
use crate::reply::meta::PlainGet;

impl<'r> CommandContext<'_, '_, 'r> {
    /// Waits for the record of a read, and for the next ones of the batch.
    #[cold]
    pub(super) fn await_reads(&mut self, unread: UnreadRecord) {
        let (reader, waiter) = (self.session.reader, self.session.session_id.0);
        let mut bytes = unread.bytes();
        let next =
            self.reads.hashes().filter_map(|hash| reader.on_flash(hash)).take_while(|next| {
                bytes += next.bytes();
                bytes <= FLASH_AHEAD_BYTES_MAX
            });
        self.pending_replies
            .await_flash(FlashWait::Read, || reader.await_flash(waiter, unread, next));
    }

    /// Reads a key outside of the batch. Returns `None` if the command has to wait. `plain` has the
    /// flags of an `mg`.
    pub fn read_or_wait(
        &mut self,
        hash: KeyHash,
        key: &[u8],
        plain: Option<&PlainGet<'_>>,
    ) -> Option<Lookup<'r>> {
        let (reader, waiter) = (self.session.reader, self.session.session_id.0);
        let start = |unread| {
            let start = || reader.await_flash(waiter, unread, []);
            self.pending_replies.await_flash(FlashWait::Write, start);
        };
        self.read_context.read(hash, key, plain).map_err(start).ok()
    }

    /// Waits for a later turn if this one may unpack no more. A command that reads after its write
    /// must ask before it writes.
    #[inline]
    pub fn await_turn(&mut self) -> bool {
        let (reader, waiter) = (self.session.reader, self.session.session_id.0);
        let waits = reader.has_unpacked_enough();
        if waits {
            self.pending_replies.await_flash(FlashWait::Write, || reader.await_turn(waiter));
        }
        waits
    }

    /// Waits until this worker's shard has loaded a record or written a buffer. Returns false if a
    /// write that has to try again does not depend on that.
    #[cold]
    pub(super) fn await_shard(&mut self) -> bool {
        let (reader, waiter) = (self.session.reader, self.session.session_id.0);
        let waits = self.session.shard.waits_for_flash();
        if waits {
            self.pending_replies.await_flash(FlashWait::Write, || reader.await_shard(waiter));
        }
        waits
    }
}
