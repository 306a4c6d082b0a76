//! Adds a flash tier to an engine, and keeps it over a restart.
//!
//! ```text
//! saved   shards 4 | for each shard: position 8 | flushed 8 | delayed flush 4 | flash/saved.rs
//!         | with compression: "PACK", packing/dictionaries.rs
//! ```

use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread;

use bytes::Buf;

use crate::catalog::{CatalogReader, Field};
use crate::engine::Engine;
use crate::flash::read_mirror;
use crate::flash::{
    EngineSize, FlashLayoutError, FlashLoadError, FlashOptions, FlashSettings, FlashShared,
    FlashStats, SavedShard, SegmentStats,
};
use crate::memory::BackingFile;
use crate::metadata::Metadata;
use crate::shard::{SavedClock, Shard, ShardFlash, load_dictionaries};
use crate::time::{Expiry, Now, Seconds};
use crate::version::Version;

const PACKED_MAGIC: &[u8] = b"PACK";
const HAS_FLASH: &str = "the engine has a flash tier";

impl Engine {
    /// Adds a flash tier, to which records move when memory would evict them. Call it with all
    /// shards, before the first reader is created.
    ///
    /// The engine does no I/O. In each turn, a worker then
    /// - returns completed I/O with [`Shard::finish_flash_io`] and `Reader::finish_flash_io`,
    /// - repeats the lookups of `Reader::next_woken`, and after [`Shard::take_flash_progress`] the
    ///   writes that were told to try again,
    /// - calls [`Shard::poll_flash`] and `Reader::poll_flash`,
    /// - starts the I/O of [`Shard::next_flash_io`] and `Reader::next_flash_io`, and passes on the
    ///   requests of `Reader::next_flash_request`.
    ///
    /// Errors: the files are too small or too large, or the engine does not evict.
    pub fn add_flash(
        &self,
        shards: &mut [Shard],
        options: &FlashOptions,
    ) -> Result<(), FlashLayoutError> {
        let shared = &*self.shared;
        assert_eq!(shards.len(), shared.shards.len(), "flash is added to all shards");
        let size = EngineSize {
            memory_bytes: shared.pool.configured(),
            item_bytes_max: shared.options.item_bytes_max,
            shards: shared.options.shards,
            readers: shared.turns.readers(),
        };
        let flash = Arc::new(FlashShared::new(options, size)?);
        if !shared.options.evictions || shared.flash.set(Arc::clone(&flash)).is_err() {
            return Err(FlashLayoutError::Unsuitable);
        }
        for shard in shards {
            shard.owner.storage.flash =
                Some(ShardFlash::new(Arc::clone(&flash), shard.id(), shared));
        }
        Ok(())
    }

    /// The counters of the flash tier, if there is one. Cost: a few loads per segment.
    pub fn flash_stats(&self) -> Option<FlashStats> {
        let stats = self.shared.flash.get()?.stats();
        let evictions = self.shared.shards.iter().map(|shard| shard.counters.evictions.value());
        Some(FlashStats { evicted_from_memory: evictions.sum(), ..stats })
    }

    /// The segments of the flash tier, shard after shard.
    pub fn flash_segments(&self) -> impl Iterator<Item = SegmentStats> {
        self.shared.flash.get().into_iter().flat_map(|flash| flash.segment_stats())
    }

    /// The settings of the flash tier, if there is one.
    pub fn flash_settings(&self) -> Option<&FlashSettings> {
        Some(&self.shared.flash.get()?.settings)
    }

    /// Writes the state of the flash tier for [`Engine::load_flash`]: 12 bytes per record. Call it
    /// after the last write, when the I/O of [`Shard::write_flash_buffers`] has completed.
    ///
    /// Errors: those of `out`. Panics without a flash tier.
    pub fn save_flash(&self, shards: &[Shard], out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&(shards.len() as u32).to_le_bytes())?;
        for shard in shards {
            out.write_all(&shard.latest().0.to_le_bytes())?;
            out.write_all(&shard.flushed().0.to_le_bytes())?;
            out.write_all(&shard.pending_flush().map_or(0, Expiry::to_bits).to_le_bytes())?;
            shard.owner.storage.flash.as_ref().expect(HAS_FLASH).tier.save(out)?;
        }
        if shards.iter().any(|shard| shard.packer.is_some()) {
            out.write_all(&[PACKED_MAGIC, &self.shared.dictionaries.save()].concat())?;
        }
        Ok(())
    }

    /// Keeps a copy of the flash index in the memory file, for [`Engine::flash_after_crash`]. It
    /// takes 12 bytes of the memory limit for each record on flash. Call it once, after
    /// [`Engine::load_flash`]. It does nothing without flash or without a memory file.
    pub fn mirror_flash(&self, shards: &mut [Shard]) -> io::Result<()> {
        for Shard { owner, .. } in shards {
            if let (Some(flash), Some(catalog)) =
                (&mut owner.storage.flash, &owner.storage.records.slabs.catalog)
            {
                flash.tier.start_mirror(catalog.clone())?;
            }
        }
        Ok(())
    }

    /// The bytes for [`Engine::load_flash`] that a memory file has for its
    /// [`Engine::crash_metadata`]. Call this before the file is loaded. They lack the records that
    /// were in write buffers, and one per shard that was being changed.
    pub fn flash_after_crash(file: impl AsFd, metadata: &[u8]) -> Option<Vec<u8>> {
        let file = &BackingFile(file.as_fd().try_clone_to_owned().ok()?);
        let metadata = Metadata::decode(metadata).ok().filter(|it| it.belongs_to(file))?;
        let shards = metadata.shards.len();
        let catalog = CatalogReader::open(file, metadata.arena_bytes, shards).ok()?;
        let mut saved = (shards as u32).to_le_bytes().to_vec();
        for shard in 0..shards {
            saved.extend(
                [catalog.field(shard, Field::Position), catalog.highest(Field::Flushed)]
                    .map(u64::to_le_bytes)
                    .as_flattened(),
            );
            saved.extend((catalog.field(0, Field::FlushAt) as u32).to_le_bytes());
            read_mirror(file, &catalog, shard, &mut saved)?;
        }
        let dictionaries = catalog.dictionaries().ok()?;
        if catalog.highest(Field::Packs) != 0 {
            saved.extend([PACKED_MAGIC, &dictionaries].concat());
        }
        Some(saved)
    }

    /// The number of shards and the [size of segments](FlashOptions::segment_bytes) with which the
    /// bytes of [`Engine::save_flash`] can be loaded.
    pub fn saved_flash_layout(saved: &[u8]) -> Option<(u32, u32)> {
        let fields = &mut &*saved;
        let shards = fields.try_get_u32_le().ok()?;
        // The first shard's clock, and its number of segments.
        fields.split_off(..8 + 8 + 4 + 4)?;
        Some((shards, fields.try_get_u32_le().ok()?))
    }

    /// Continues the flash tier of an earlier process, directly after [`Engine::add_flash`]. The
    /// files and the hash seed must be unchanged, the steady clock must continue, and the memory
    /// must be empty or that of the same stop. No later start may use the same bytes: writes do not
    /// change the files at once. Uses one thread per shard.
    ///
    /// Errors: the tier is unchanged then. Panics without a flash tier.
    pub fn load_flash(
        &self,
        shards: &mut [Shard],
        saved: &[u8],
        now: Now,
    ) -> Result<(), FlashLoadError> {
        let (fields, shared) = (&mut &*saved, &*self.shared);
        if fields.try_get_u32_le()? as usize != shards.len() {
            return Err(FlashLoadError::OtherLayout);
        }
        let (mut clocks, mut parts) = (Vec::new(), Vec::new());
        for shard in shards.iter() {
            let (position, flushed) =
                (Version(fields.try_get_u64_le()?), Version(fields.try_get_u64_le()?));
            let flush_at = Some(Seconds(fields.try_get_u32_le()?)).filter(|at| at.0 != 0);
            if !position.is_possible() || !flushed.is_possible() {
                return Err(FlashLoadError::Malformed);
            }
            clocks.push(SavedClock { position, flushed, flush_at });
            parts.push(SavedShard::read(
                fields,
                &shard.owner.storage.flash.as_ref().expect(HAS_FLASH).tier,
            )?);
        }
        let flushed = clocks.iter().map(|clock| clock.flushed).max().unwrap_or_default();
        let dictionaries = fields
            .strip_prefix(PACKED_MAGIC)
            .map_or(Some(0), |saved| load_dictionaries(shards, saved, flushed))
            .ok_or(FlashLoadError::Malformed)?;
        shards.iter_mut().for_each(|shard| shard.continue_clocks(&clocks));
        shards[0].flush_if_due(now);
        thread::scope(|scope| {
            for (shard, part) in shards.iter_mut().zip(&parts) {
                scope.spawn(move || {
                    part.load(
                        &mut shard.owner.storage.flash.as_mut().expect(HAS_FLASH).tier,
                        dictionaries,
                        &shared.turns,
                    );
                    shard.poll_flash(now);
                    shard.end_load(now);
                });
            }
        });
        Ok(())
    }
}
