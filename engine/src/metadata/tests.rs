//! Tests of reading and writing metadata.

use super::*;

/// Writes the formats of earlier releases.
fn encode(metadata: &Metadata) -> Vec<u8> {
    let mut shards = Vec::new();
    metadata.shards.iter().for_each(|shard| shard.encode(&mut shards));
    metadata.encode_with(&shards)
}

impl ShardMetadata {
    fn encode(&self, out: &mut Vec<u8>) {
        let [mean, pressure, change] = self.prices;
        for word in [self.position.0, self.flushed.0] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&self.flush_at.map_or(0, |at| at.0).to_le_bytes());
        for word in [mean, pressure, change] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(&(self.slabs.len() as u32).to_le_bytes());
        for slab in &self.slabs {
            out.extend_from_slice(&slab.number.0.to_le_bytes());
            out.extend_from_slice(&[slab.queue as u8, slab.class, slab.form as u8, slab.rest]);
            out.extend_from_slice(&(slab.filled as u32).to_le_bytes());
            out.extend_from_slice(&slab.at.to_le_bytes());
            out.extend_from_slice(&slab.records.to_le_bytes());
            out.extend_from_slice(&slab.crc.to_le_bytes());
            out.extend_from_slice(if slab.is_extent() { &[1] } else { &slab.live });
        }
    }
}

fn metadata() -> Metadata {
    let slab = |number, form, filled, records| SlabMetadata {
        number: SlabNumber(number),
        at: if form == SlabForm::Extent { 12 } else { 0 },
        rest: if form == SlabForm::Extent { 8 } else { 0 },
        queue: Queue::Main,
        class: 1,
        form,
        filled,
        records,
        crc: 7,
        live: vec![1; usize::from(records > 0 && form != SlabForm::Extent)].into(),
    };
    let slabs = vec![
        slab(1, SlabForm::Sealed, 40, 1),
        slab(2, SlabForm::Open, 0, 0),
        slab(3, SlabForm::Extent, 5000, 1),
    ];
    let shard = ShardMetadata {
        position: Version(9),
        flushed: Version(3),
        flush_at: Some(Seconds(5)),
        listed: None,
        prices: [1000, 2, 3],
        slabs,
    };
    let (arena_bytes, slab_bytes, seed) = (64 * 4096, 4096, Some(HashSeed(5 << 100)));
    Metadata {
        format: Format::WithExtents,
        seal: None,
        dictionaries: Vec::new(),
        identity: [3; 16],
        arena_bytes,
        slab_bytes,
        seed,
        lost: 6,
        shards: vec![shard],
    }
}

#[test]
fn metadata_survives_encoding() {
    assert_eq!(Metadata::decode(&encode(&metadata())), Ok(metadata()));
    let mut former = Metadata { format: Format::WithoutSeed, seed: None, lost: 0, ..metadata() };
    let refusal = LoadRefusal::Format { format: 2, record_format: RECORD_FORMAT };
    assert_eq!(former.format.run_margin(), Err(refusal), "its large records have two layouts");
    former.shards[0].slabs.retain(|slab| slab.form != SlabForm::Extent);
    assert_eq!(Metadata::decode(&encode(&former)), Ok(former));
}

/// Each of these has a valid checksum.
#[test]
fn inconsistent_metadata_is_refused() {
    let changes: [fn(&mut Metadata); 10] = [
        |metadata| metadata.slab_bytes = 5000,
        |metadata| metadata.arena_bytes = 4 * 4096,
        |metadata| metadata.shards.clear(),
        |metadata| metadata.shards[0].slabs[2].number = SlabNumber(0),
        |metadata| metadata.shards[0].slabs[0].filled = 4100,
        |metadata| metadata.shards[0].slabs[0].live = [3].into(),
        |metadata| metadata.shards[0].slabs[2].at = 0,
        |metadata| metadata.shards[0].slabs[2].at = 14,
        |metadata| metadata.shards[0].slabs[1].number = SlabNumber(1),
        |metadata| metadata.shards[0].position = Version(u64::MAX),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut metadata = metadata();
        change(&mut metadata);
        let decoded = Metadata::decode(&encode(&metadata));
        assert!(matches!(decoded, Err(LoadRefusal::Inconsistent(_))), "{number}: {decoded:?}");
    }
}
