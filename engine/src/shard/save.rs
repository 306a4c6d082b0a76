//! A shard's part of the catalog that is not updated by each write, and the checksums that a
//! graceful stop adds.

use crate::catalog::{Catalog, Field};
use crate::checksum::crc32c;
use crate::home::Home;
use crate::memory::FrozenRange;
use crate::record::{Location, RecordView};
use crate::shard::{Owner, Shard};
use crate::shared::Shared;
use crate::time::Now;

impl Shard {
    /// Stores a checksum for each slab and extent, which also covers the words that change in
    /// place. All readers must have ended. Cost: one pass over the memory.
    pub(crate) fn seal(&mut self, now: Now) {
        let (owner, shared) = (&mut self.owner, &*self.shared);
        let catalog = owner.records.slabs.catalog.clone().expect("the memory is in a file");
        owner.log.flush_if_due(shared, now);
        owner.log.followers.followed = None;
        owner.release_beyond(shared, 0);
        loop {
            while owner.evacuate(shared, now) {}
            let Err((home, offset)) = owner.add_checksums(shared, &catalog) else { break };
            owner.mark_corrupt(shared, home, offset);
        }
        owner.note_turn(shared, &catalog, now);
    }
}

impl Owner {
    #[inline(never)]
    pub(super) fn note_turn(&self, shared: &Shared, catalog: &Catalog, now: Now) {
        catalog.set_all([
            (Field::Position, self.log.clock.latest().0),
            (Field::Sequence, self.records.slabs.next_sequence()),
            (Field::Packs, self.packer.is_some().into()),
            (Field::Keys, self.records.index().keys()),
            (Field::Prices, 0),
            (Field::Lost, self.part(shared).counters.snapshot().lost()),
            (Field::Clocks, u64::from(shared.clock.tick()) << 32 | u64::from(now.seconds.0)),
        ]);
    }

    /// Errors: a record of this slab or extent has a corrupted length.
    fn add_checksums(&self, shared: &Shared, catalog: &Catalog) -> Result<(), (Home, u64)> {
        let slabs = self.records.slabs.iter().map(|(id, _)| Home::Slab(id));
        for home in slabs.chain(self.records.extents.log_from(0).map(|(id, _)| Home::Extent(id))) {
            let (part, mut at) = (self.records.log_order().get(home), 0);
            let crc = crc32c(
                shared.arena.frozen(&FrozenRange { offset: part.start, bytes: part.filled }),
            );
            while at < part.filled {
                let view = RecordView::at(&shared.arena, Location::from_offset(part.start + at));
                at += view.plausible_shape(part.filled - at).ok_or((home, part.start))?.total()
                    as u64;
            }
            match home {
                Home::Slab(_) => catalog.set_checksum(part.start, crc),
                Home::Extent(_) => shared.arena.set_tag(part.start + part.filled, crc),
            }
        }
        Ok(())
    }
}
