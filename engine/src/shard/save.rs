//! A shard's part of the catalog that is not updated by each write, and the checksums that a
//! graceful stop adds.

use crate::catalog::{Catalog, Field};
use crate::checksum::crc32c;
use crate::home::Home;
use crate::memory::FrozenRange;
use crate::record::{Location, RecordView};
use crate::shard::Shard;
use crate::shard::evacuation::Evacuation;
use crate::shard::storage::Storage;
use crate::shared::Shared;
use crate::time::Now;

impl Shard {
    /// Stores a checksum for each slab and extent, which also covers the words that change in
    /// place. All readers must have ended. Cost: one pass over the memory.
    pub(crate) fn seal(&mut self, now: Now) {
        let (storage, shared) = (&mut self.owner.storage, &*self.shared);
        let catalog = storage.records.slabs.catalog.clone().expect("the memory is in a file");
        storage.log.flush_if_due(shared, now);
        storage.log.followers.followed = None;
        storage.log.release_beyond(shared, &mut storage.records, 0);
        loop {
            while Evacuation::step(&mut self.evacuation, shared, storage, now) {}
            let Err((home, offset)) = add_checksums(shared, storage, &catalog) else { break };
            storage.mark_corrupt(shared, home, offset);
        }
        note_turn(shared, storage, self.packer.is_some(), now);
    }
}

/// Updates the catalog, if there is one. `packs`: the shard has a packer.
#[inline(never)]
pub(super) fn note_turn(shared: &Shared, storage: &Storage, packs: bool, now: Now) {
    let Some(catalog) = &storage.records.slabs.catalog else { return };
    catalog.set_all([
        (Field::Position, storage.log.clock.latest().0),
        (Field::Sequence, storage.records.slabs.next_sequence()),
        (Field::Packs, packs.into()),
        (Field::Keys, storage.records.index().keys()),
        (Field::Prices, 0),
        (Field::Lost, storage.part(shared).counters.snapshot().lost()),
        (Field::Clocks, u64::from(shared.clock.tick()) << 32 | u64::from(now.seconds.0)),
    ]);
}

/// Errors: a record of this slab or extent has a corrupted length.
fn add_checksums(shared: &Shared, storage: &Storage, catalog: &Catalog) -> Result<(), (Home, u64)> {
    let slabs = storage.records.slabs.iter().map(|(id, _)| Home::Slab(id));
    for home in slabs.chain(storage.records.extents.log_from(0).map(|(id, _)| Home::Extent(id))) {
        let (part, mut at) = (storage.records.log_order().get(home), 0);
        let crc =
            crc32c(shared.arena.frozen(&FrozenRange { offset: part.start, bytes: part.filled }));
        while at < part.filled {
            let view = RecordView::at(&shared.arena, Location::from_offset(part.start + at));
            at += view.plausible_shape(part.filled - at).ok_or((home, part.start))?.total() as u64;
        }
        match home {
            Home::Slab(_) => catalog.set_checksum(part.start, crc),
            Home::Extent(_) => shared.arena.set_tag(part.start + part.filled, crc),
        }
    }
    Ok(())
}
