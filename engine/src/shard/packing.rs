//! Runs a shard's packer, and gives its writes and cursors the plain form of packed records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Shard;
use crate::hash::ShardId;
use crate::large_record::LargeRecord;
use crate::packing::{CompressionTrial, Dictionary, DictionaryTrainer, NodePacking};
use crate::record::{ExportClocks, RecordView};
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
    shards.iter_mut().for_each(|shard| shard.adopt_dictionaries(&loaded));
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
        self.owner.storage.part(&self.shared).packing.is_pressing.load(Ordering::Relaxed)
    }

    /// Whether clients that write much to this node should wait for the packing of any shard.
    #[inline]
    pub fn delays_writers(&self) -> bool {
        self.may_have_packed() && self.node_packing().pressing.load(Ordering::Relaxed) > 0
    }

    /// Whether [`Shard::is_packing_due`] may have become true for any shard, since the last call
    /// for any shard.
    #[inline]
    pub fn take_packing_news(&self) -> bool {
        let has_news = || &self.node_packing().has_news;
        self.may_have_packed()
            && has_news().load(Ordering::Relaxed)
            && has_news().swap(false, Ordering::Acquire)
    }

    #[inline]
    fn node_packing(&self) -> &NodePacking {
        &self.owner.storage.part(&self.shared).packing.node
    }

    /// Offers a few hundred records to `trial`, which represent the whole shard.
    pub fn sample_into(&self, trial: &mut CompressionTrial) {
        for (view, bytes) in
            self.owner.storage.census.sampled(&self.shared, &self.owner.storage.records)
        {
            if self.owner.storage.records.plausible_record(&self.shared, view.location()).is_some()
            {
                let is_excepted = self.shared.is_excepted(view.key());
                trial.add_view(view, is_excepted, bytes as f64 / view.total() as f64);
            }
        }
    }

    /// Whether the engine has compression, or has loaded the records of one that had.
    #[inline]
    pub fn may_have_packed(&self) -> bool {
        self.packer.is_some()
    }

    /// Packs cold records and unpacks hot ones, for up to about a millisecond. Call it after
    /// [`Shard::maintain`], when the replies of the turn have been sent.
    pub fn pack(&mut self, now: Now) {
        if let Some(packer) = &mut self.packer {
            packer.step(&mut self.owner.storage, &mut self.usage.patrol, &self.shared, now);
        }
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
        self.owner.storage.values.with_value(&self.shared, view, |value| {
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

    pub(crate) fn adopt_dictionaries(&mut self, dictionaries: &[Arc<Dictionary>]) {
        self.packer.get_or_insert_default();
        dictionaries
            .iter()
            .for_each(|dictionary| self.owner.storage.records.packed.hold(dictionary));
    }
}
