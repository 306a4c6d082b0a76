//! Restores the values of packed records.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bumpalo::Bump;
use zstd_safe::{DCtx, DParameter, FrameFormat};

use super::codec::BUFFER_BYTES_KEPT;
use super::{Dictionaries, Dictionary};
use crate::checksum::crc32c_append;
use crate::limits::DICTIONARIES_MAX;
use crate::record::{PackedHead, RecordView};

/// The state of one thread. Each result is `None` if the record or its dictionary is corrupted.
pub(crate) struct Unpacker {
    dictionaries: Arc<Dictionaries>,
    context: RefCell<DCtx<'static>>,
    /// The dictionaries that it has used since `releases` last changed, so that it needs no lock.
    known: RefCell<[Option<Arc<Dictionary>>; DICTIONARIES_MAX]>,
    releases: u64,
    values: Bump,
    scratch: Cell<Vec<u8>>,
}

impl Unpacker {
    pub(crate) fn new(dictionaries: &Arc<Dictionaries>) -> Self {
        let mut context = DCtx::create();
        context
            .set_parameter(DParameter::Format(FrameFormat::Magicless))
            .expect("zstd has this parameter");
        Self {
            dictionaries: Arc::clone(dictionaries),
            context: context.into(),
            known: [const { None }; DICTIONARIES_MAX].into(),
            releases: 0,
            values: Bump::new(),
            scratch: Cell::default(),
        }
    }

    /// The value, which takes memory until [`Unpacker::end_turn`].
    pub(crate) fn value(&self, view: RecordView<'_>) -> Option<&[u8]> {
        let value = self.values.alloc_slice_fill_copy(view.plain_len(), 0);
        self.fill(value, view).map(|()| &*value)
    }

    /// Lends the value to `take`.
    pub(crate) fn with_value<T>(
        &self,
        view: RecordView<'_>,
        take: impl FnOnce(Option<&[u8]>) -> T,
    ) -> T {
        let mut value = self.scratch.take();
        value.resize(view.plain_len(), 0);
        let result = take(self.fill(&mut value, view).map(|()| &*value));
        if value.capacity() <= BUFFER_BYTES_KEPT {
            self.scratch.set(value);
        }
        result
    }

    fn fill(&self, value: &mut [u8], view: RecordView<'_>) -> Option<()> {
        let head = view.packed_head().filter(|_| view.is_intact())?;
        let frames = view.stored_value().get(PackedHead::BYTES..)?;
        let (context, known) =
            (&mut *self.context.borrow_mut(), &mut self.known.borrow_mut()[head.dictionary]);
        if known.is_none() && head.dictionary != 0 {
            *known = Some(self.dictionaries.get(head.dictionary)?);
        }
        let length = match known {
            Some(dictionary) => context.decompress_using_ddict(value, frames, &dictionary.tables),
            None => context.decompress(value, frames),
        };
        if length == Ok(value.len()) && crc32c_append(0, value) == head.crc {
            return Some(());
        }
        // The record has matched its checksum, so the fault is in the dictionary.
        known.iter().for_each(|dictionary| dictionary.retire());
        None
    }

    pub(crate) fn end_turn(&mut self) {
        self.values.reset();
        if self.values.allocated_bytes() > 2 * BUFFER_BYTES_KEPT {
            self.values = Bump::new();
        }
        let releases = self.dictionaries.releases.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.releases, releases) != releases {
            self.known.get_mut().fill(None);
        }
    }
}
