//! Gives a shard's writes and cursors the plain form of packed records.

use std::borrow::Cow;
use std::cell::OnceCell;

use crate::hash::ShardId;
use crate::packing::Unpacker;
use crate::record::RecordView;
use crate::shared::Shared;

/// Unpacks values for the shard's own thread. It allocates nothing before the first packed one.
pub(crate) struct PlainValues {
    id: ShardId,
    unpacker: OnceCell<Box<Unpacker>>,
}

impl PlainValues {
    pub(super) fn new(id: ShardId) -> Self {
        Self { id, unpacker: OnceCell::new() }
    }

    pub(super) fn end_turn(&mut self) {
        if let Some(unpacker) = self.unpacker.get_mut() {
            unpacker.end_turn();
        }
    }

    pub(super) fn unpacker(&self, shared: &Shared) -> &Unpacker {
        self.unpacker.get_or_init(|| Box::new(Unpacker::new(&shared.dictionaries)))
    }

    /// Lends the plain value of any record to `take`: `None` if it cannot be unpacked.
    #[inline]
    pub(crate) fn with_value<T>(
        &self,
        shared: &Shared,
        view: RecordView<'_>,
        take: impl FnOnce(Option<&[u8]>) -> T,
    ) -> T {
        if !view.is_packed() {
            return take(Some(view.value()));
        }
        self.unpacker(shared).with_value(view, |value| {
            if value.is_none() {
                shared.shards[usize::from(self.id.0)].packing.want_plain(view.hash());
            }
            take(value)
        })
    }

    /// Like [`PlainValues::with_value`], for a write. It allocates for a packed record, which the
    /// write replaces.
    #[inline(always)]
    pub(super) fn plain_value<'s>(
        &self,
        shared: &Shared,
        view: RecordView<'s>,
    ) -> Option<Cow<'s, [u8]>> {
        match view.is_packed() {
            true => self.unpacker(shared).with_value(view, |value| Some(value?.to_vec().into())),
            false => Some(view.value().into()),
        }
    }

    /// Whether a record matches its checksum, and can be unpacked if it is packed.
    #[inline]
    pub(crate) fn is_sound(&self, shared: &Shared, view: RecordView<'_>) -> bool {
        if view.is_packed() {
            self.unpacker(shared).with_value(view, |value| value.is_some())
        } else {
            view.is_intact()
        }
    }
}
