//! Runs a shard's packer, and gives its writes and cursors the plain form of packed records.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Owner, Shard};
use crate::hash::ShardId;
use crate::large_record::LargeRecord;
use crate::packing::{CompressionTrial, Dictionary, DictionaryTrainer, Unpacker};
use crate::record::{ExportClocks, RecordView};
use crate::shared::Shared;
use crate::time::Now;
use crate::version::Version;

/// Gives all shards the dictionaries of an earlier process, and returns a bit for each. `None`:
/// they are malformed.
pub(crate) fn load_dictionaries(
    shards: &mut [Shard],
    saved: &[u8],
    flushed: Version,
) -> Option<u64> {
    let loaded = shards[0].shared.dictionaries.load(saved, flushed)?;
    shards.iter_mut().for_each(|shard| shard.owner.adopt_dictionaries(&loaded));
    Some(loaded.iter().fold(0, |all, it| all | 1 << it.number))
}

impl Shard {
    /// Whether this or another shard has work for [`Shard::pack`], as of its last
    /// [`Shard::maintain`].
    #[inline]
    pub fn is_packing_due(&self, shard: ShardId) -> bool {
        self.may_have_packed()
            && self.shared.shards[usize::from(shard.0)].packing.is_due.load(Ordering::Relaxed)
    }

    /// Whether this shard needs more time for [`Shard::pack`] to avoid evictions.
    #[inline]
    pub fn is_packing_urgent(&self) -> bool {
        self.owner.part(&self.shared).packing.is_pressing.load(Ordering::Relaxed)
    }

    /// Whether clients that write much to this node should wait for the packing of any shard.
    #[inline]
    pub fn delays_writers(&self) -> bool {
        self.may_have_packed()
            && self.shared.shards.iter().any(|it| it.packing.is_pressing.load(Ordering::Relaxed))
    }

    /// Offers a few hundred records to `trial`, which represent the whole shard.
    pub fn sample_into(&self, trial: &mut CompressionTrial) {
        for (view, bytes) in self.owner.census.sampled(&self.shared, &self.owner.records) {
            if self.owner.plausible_record(&self.shared, view.location()).is_some() {
                let is_excepted = self.shared.is_excepted(view.key());
                trial.add_view(view, is_excepted, bytes as f64 / view.total() as f64);
            }
        }
    }

    /// Whether the engine has compression, or has loaded the records of one that had.
    #[inline]
    pub fn may_have_packed(&self) -> bool {
        self.owner.packer.is_some()
    }

    /// Packs cold records and unpacks hot ones, for up to about a millisecond. Call it after
    /// [`Shard::maintain`], when the replies of the turn have been sent.
    pub fn pack(&mut self, now: Now) {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let Some(mut packer) = owner.packer.take() else { return };
        packer.step(owner, shared, now);
        owner.packer = Some(packer);
    }

    /// Like [`Shard::pack`], for a thread without clients. It also trains dictionaries. Returns
    /// whether there was work.
    pub fn pack_alone(&mut self, now: Now) -> bool {
        let is_due = self.is_packing_due(self.id());
        if is_due {
            self.pack(now);
            DictionaryTrainer(Arc::clone(&self.shared.dictionaries)).train();
        }
        is_due
    }

    /// Appends a record in wire format.
    #[inline]
    pub(crate) fn export(&self, view: RecordView<'_>, clocks: ExportClocks, out: &mut Vec<u8>) {
        if view.is_packed() {
            self.export_packed(view, clocks, usize::MAX, out);
        } else {
            view.copy_to(clocks, out);
        }
    }

    /// Like [`Shard::export`], but returns a packed record if it has more than `bytes_max` in wire
    /// format.
    #[inline(never)]
    pub(crate) fn export_packed(
        &self,
        view: RecordView<'_>,
        clocks: ExportClocks,
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> Option<LargeRecord> {
        self.owner.with_value(&self.shared, view, |value| {
            let record = view.unpacked_for_wire(value, clocks);
            let large = (record.shape().total() > bytes_max)
                .then(|| LargeRecord::copy_of(&record))
                .flatten();
            if large.is_none() {
                record.append_to(out);
            }
            large
        })
    }
}

impl Owner {
    pub(crate) fn adopt_dictionaries(&mut self, dictionaries: &[Arc<Dictionary>]) {
        self.packer.get_or_insert_default();
        dictionaries.iter().for_each(|dictionary| self.records.packed.hold(dictionary));
    }

    /// The bookkeeping of one turn. Returns whether work is left.
    #[inline(never)]
    pub(super) fn maintain_packer(&mut self, shared: &Shared, now: Now) -> bool {
        self.unpacker.get_mut().into_iter().for_each(|unpacker| unpacker.end_turn());
        let mut packer = self.packer.take();
        let has_work = packer.as_mut().is_some_and(|packer| packer.observe(self, shared, now));
        self.packer = packer;
        has_work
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
                self.part(shared).packing.want_plain(view.hash());
            }
            take(value)
        })
    }

    /// Like [`Owner::with_value`], for a write. It allocates for a packed record, which the write
    /// replaces.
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
