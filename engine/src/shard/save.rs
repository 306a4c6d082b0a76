//! Saves the metadata of a shard for the next process, after all reads and writes have ended.

use crate::checksum::crc32c;
use crate::expiry::TTL_CLASSES;
use crate::extent::ExtentId;
use crate::home::Home;
use crate::memory::FrozenRange;
use crate::metadata::{HAS_AGES, ShardMetadata, SlabForm, SlabMetadata};
use crate::pool::SlabNumber;
use crate::reader::{RecordState, state};
use crate::record::{Location, RecordView};
use crate::shard::reclaim::{BATCH, CorruptSlab};
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::slab::{Queue, Slab, SlabId, SlabState};
use crate::time::{Now, Seconds};

impl Shard {
    /// Returns the shard's metadata. All readers must have ended. Cost: one pass over all records
    /// with an index lookup for each.
    pub(crate) fn save(&mut self, now: Now) -> ShardMetadata {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        owner.log.flush_if_due(shared, now);
        owner.release_dead_slabs(shared);
        let mut slabs: Vec<SlabMetadata> = loop {
            while owner.evacuate(shared, now) {}
            owner.records.recycle(shared);
            let metadata = owner.in_order().into_iter().filter_map(|home| match home {
                Home::Slab(id) => Some(owner.slab_metadata(shared, id, now)),
                Home::Extent(id) => owner.extent_metadata(shared, id, now).transpose(),
            });
            match metadata.collect() {
                Ok(slabs) => break slabs,
                Err((home, offset)) => owner.mark_corrupt(shared, home, offset),
            }
        };
        slabs.iter_mut().for_each(|slab| export(shared, slab, now));
        ShardMetadata {
            position: owner.log.clock.latest(),
            flushed: owner.log.flushed(shared),
            flush_at: shared.pending_flush.get().map(|(_, at)| Seconds(at.to_bits())),
            prices: [owner.reclaimer.evictor.prices.to_word(), 0, HAS_AGES],
            slabs,
        }
    }
}

/// Exports the access words of a slab or an extent, and computes its checksum.
fn export(shared: &Shared, slab: &mut SlabMetadata, now: Now) {
    let offset = slab.start(shared.slab_bytes);
    let mut at = offset;
    for record in 0..slab.records {
        let view = RecordView::at(&shared.arena, Location::from_offset(at));
        if slab.is_alive(record) {
            let (access, age) = shared.clocks_for(view, now).export(view.access());
            view.set_access(access);
            view.set_mark(age);
        }
        at += view.total() as u64;
    }
    slab.crc = crc32c(shared.arena.frozen(&FrozenRange { offset, bytes: slab.filled }));
}

impl Owner {
    /// Aborts the current job and releases all retired memory: there are no readers to wait for.
    fn release_dead_slabs(&mut self, shared: &Shared) {
        self.reclaimer.job = None;
        self.records.slabs.seal_moved();
        self.log.followers.followed = None;
        self.release_beyond(shared, 0);
        let dead: Vec<SlabId> = self.records.slabs.iter().map(|(id, _)| id).collect();
        dead.into_iter().for_each(|id| self.retire_if_dead(shared, id));
        self.records.recycle(shared);
    }

    /// All slabs and extents in the order in which they can be added again: those of each queue,
    /// oldest first, then the open slabs.
    fn in_order(&self) -> Vec<Home> {
        let (mut order, end) = (Vec::new(), self.records.slabs.next_sequence());
        for queue in [Queue::Small, Queue::Spared, Queue::Main] {
            let mut extents = self.records.extents.in_queue(queue).peekable();
            for slab in self.records.slabs.in_queue(queue) {
                let is_older = |id: &_| {
                    self.records.extents.get(*id).age(end) < self.records.slabs.get(slab).age
                };
                order.extend(std::iter::from_fn(|| extents.next_if(is_older)).map(Home::Extent));
                order.push(Home::Slab(slab));
            }
            order.extend(extents.map(Home::Extent));
        }
        order.extend(self.records.slabs.all_open().map(|(id, _)| Home::Slab(id)));
        order
    }

    /// Like [`Owner::slab_metadata`]. `None`: the record is not kept.
    fn extent_metadata(
        &self,
        shared: &Shared,
        id: ExtentId,
        now: Now,
    ) -> Result<Option<SlabMetadata>, (Home, u64)> {
        let extent = self.records.extents.get(id);
        let (offset, filled) = (extent.location().offset(), extent.bytes());
        let shape = RecordView::at(&shared.arena, extent.location()).plausible_shape(filled);
        if shape.is_none_or(|shape| shape.total() as u64 != filled) {
            return Err((Home::Extent(id), offset));
        }
        Ok(self.is_kept(shared, extent.location(), now).then(|| SlabMetadata {
            number: SlabNumber((offset / shared.slab_bytes) as u32),
            at: (offset % shared.slab_bytes) as u32,
            rest: extent.rest,
            queue: extent.queue.side(),
            class: extent.memory().0 as usize,
            form: SlabForm::Extent,
            filled,
            records: 1,
            crc: 0,
            live: Box::default(),
        }))
    }

    /// Describes one slab.
    ///
    /// Errors: a record has a corrupted length. The error is the slab's id and offset.
    fn slab_metadata(
        &self,
        shared: &Shared,
        id: SlabId,
        now: Now,
    ) -> Result<SlabMetadata, (Home, u64)> {
        let slab = self.records.slabs.get(id);
        let offset = slab.start(shared.slab_bytes);
        let (records, live) =
            self.live(shared, slab, offset, now).map_err(|CorruptSlab| (Home::Slab(id), offset))?;
        Ok(SlabMetadata {
            number: slab.number,
            at: 0,
            rest: 0,
            queue: slab.queue.side(),
            class: slab.class % TTL_CLASSES,
            form: match slab.state {
                SlabState::Open => SlabForm::Open,
                SlabState::Sealed | SlabState::Damaged | SlabState::Held | SlabState::Retired => {
                    SlabForm::Sealed
                }
            },
            filled: slab.filled,
            records,
            crc: 0,
            live: live.into(),
        })
    }

    /// The number of records in a slab, and a bit per record: whether it is the current one of its
    /// key and has not expired.
    fn live(
        &self,
        shared: &Shared,
        slab: &Slab,
        start: u64,
        now: Now,
    ) -> Result<(u32, Vec<u8>), CorruptSlab> {
        let (mut records, mut live) = (0u32, Vec::new());
        let mut at = 0;
        while at < slab.filled {
            let mut batch = [None; BATCH];
            at = self.load_batch(shared, start, at, slab.filled, true, &mut batch)?;
            for (location, _) in batch.into_iter().flatten() {
                if records.is_multiple_of(8) {
                    live.push(0);
                }
                let bit = u8::from(self.is_kept(shared, location, now)) << (records % 8);
                *live.last_mut().expect("pushed for the first of eight") |= bit;
                records += 1;
            }
        }
        Ok((records, live))
    }

    fn is_kept(&self, shared: &Shared, location: Location, now: Now) -> bool {
        let view = RecordView::at(&shared.arena, location);
        matches!(
            state(view, self.log.flushed(shared), now),
            RecordState::Alive | RecordState::Deleted
        ) && self.records.place_of(shared, view.hash(), location).is_some()
    }
}
