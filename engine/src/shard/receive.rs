//! Reserves the memory into which a large value is received directly (`incoming.rs`).

use crate::incoming::IncomingRecord;
use crate::record::{Draft, Shape};
use crate::shard::Shard;
use crate::shard::store::draft;
use crate::shared::Shortage;
use crate::time::Now;
use crate::write::{Store, Write};

/// The result of [`Shard::receive`].
#[derive(Debug)]
pub enum Receive {
    /// Receive the value into this record.
    Into(Box<IncomingRecord>),
    /// The record is small: receive the value into any buffer and store it by copy.
    Small,
    /// No memory is available at the moment. Retry in a later turn, after evictions or other
    /// uploads.
    Later,
    /// No memory is available, and evictions are disabled or impossible.
    Full,
}

impl Shard {
    /// Reserves memory for the record that `write` will store once its value of `value_bytes` has
    /// arrived. Ignores the value in `write`. The later store must have the same key, client flags
    /// and explicit CAS. Evicts records from this shard if it exceeds its share.
    pub fn receive(
        &mut self,
        write: &Write<'_>,
        store: &Store<'_>,
        value_bytes: usize,
        now: Now,
    ) -> Receive {
        let (owner, shared) = (&mut self.owner, &self.shared);
        let draft = Draft { value: [&[], &[]], ..draft(write, store, now) };
        let shape = Shape { value_len: value_bytes, ..draft.shape() };
        let bytes = shape.total() as u64;
        if bytes <= shared.medium_bytes_max {
            return Receive::Small;
        }
        if !shared.charge_incoming(bytes) {
            return Receive::Later;
        }
        let shard = write.hash.shard(shared.options.shards);
        if shard == owner.storage.id {
            owner.storage.records.heaps.recycle(shared);
        }
        let reserved = shared.reserve_extent(shard, bytes).or_else(|shortage| {
            if shared.options.evictions {
                return Err(shortage);
            }
            // Only this shard can free its dead records.
            owner.make_room(shared, shape.total(), draft.expiry, now)?;
            shared.reserve_extent(shard, bytes)
        });
        let span = match reserved {
            Ok(span) => span,
            Err(shortage) => {
                shared.refund_incoming(bytes);
                return if shortage == Shortage::Temporary {
                    Receive::Later
                } else {
                    Receive::Full
                };
            }
        };
        let record = IncomingRecord::new(shared, (shard, span), &draft, shape);
        Receive::Into(self.spare_records.boxed(record))
    }

    /// Like dropping the record, but a later [`Shard::receive`] needs no allocation.
    pub fn reuse(&mut self, record: Box<IncomingRecord>) {
        self.spare_records.keep(record);
    }
}
