//! Tests of reading and writing metadata.

use super::*;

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
        prices: [1000, 2, 3],
        slabs,
    };
    let (arena_bytes, slab_bytes, seed) = (64 * 4096, 4096, Some(HashSeed(5 << 100)));
    Metadata {
        format: Format::Current,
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
    assert_eq!(Metadata::decode(&metadata().encode()), Ok(metadata()));
    let mut former = Metadata { format: Format::WithoutSeed, seed: None, lost: 0, ..metadata() };
    let refusal = LoadRefusal::Format { format: 2, record_format: RECORD_FORMAT };
    assert_eq!(former.format.run_margin(), Err(refusal), "its large records have two layouts");
    former.shards[0].slabs.retain(|slab| slab.form != SlabForm::Extent);
    assert_eq!(Metadata::decode(&former.encode()), Ok(former));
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
        let decoded = Metadata::decode(&metadata.encode());
        assert!(matches!(decoded, Err(LoadRefusal::Inconsistent(_))), "{number}: {decoded:?}");
    }
}
