//! Tests of the allocator, whose accounts must be exact.

use std::collections::BTreeMap;

use super::*;

const SLAB: u64 = 64 << 10;

fn memory(limit: u64) -> (Arena, Pool) {
    let arena = Arena::reserve(1 << 30).expect("address space");
    let free = FreeSpace::around(Vec::new(), ((1 << 30) / SLAB) as u32);
    (arena, Pool::new(SLAB, 1, limit, free, 0))
}

/// With `forges_tags`, extents contain the ids of holes where a hole would have its tags.
fn allocate_and_free(forges_tags: bool) {
    let ((arena, pool), mut heap) = (memory(8 << 20), Heap::default());
    let (mut taken, mut seed) = (BTreeMap::<u64, Span>::new(), 1_u64);
    for step in 0..40_000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let draw = seed >> 33;
        let bytes = 4 * (400 + (draw >> 8) % (64 << (draw % 9)));
        let span = heap.allocate((&arena, &pool), bytes, pool.limit());
        if let Some(span) = span {
            assert!((bytes..bytes + REST_BYTES_MIN).contains(&span.bytes));
            let before = taken.range(..span.end()).next_back();
            assert!(before.is_none_or(|(_, other)| other.end() <= span.offset), "step {step}");
            if forges_tags {
                arena.set_tag(span.offset, draw as u32 % 64);
                arena.set_tag(span.end() - TAG_BYTES, draw as u32 % 61);
            }
            taken.insert(span.offset, span);
        }
        if span.is_none() || draw.is_multiple_of(3) {
            let offset = *taken.keys().nth(draw as usize % taken.len()).expect("in range");
            heap.free(&arena, taken.remove(&offset).expect("it is a key"));
        }
        if draw.is_multiple_of(50) {
            heap.release((&arena, &pool), draw % SLAB);
            heap.shrink_table(&arena, 100);
        }
        let (usage, used) = (heap.usage(), taken.values().map(|span| span.bytes).sum::<u64>());
        assert_eq!((usage.resident, usage.resident), (pool.used(), usage.free + used));
    }
    taken.into_values().for_each(|span| heap.free(&arena, span));
    while heap.release((&arena, &pool), 1 << 20) > 0 {}
    assert_eq!((pool.used(), heap.usage().free), (0, 0), "all holes have merged");
}

#[test]
fn extents_never_overlap_and_holes_merge() {
    allocate_and_free(false);
}

#[test]
fn bytes_that_look_like_tags_are_harmless() {
    allocate_and_free(true);
}

#[test]
fn a_freed_extent_serves_the_next_of_its_size() {
    let ((arena, pool), mut heap) = (memory(64 << 20), Heap::default());
    for bytes in [1_600, 16_052, 100_052, 1_000_052] {
        let mut allocate = || heap.allocate((&arena, &pool), bytes, pool.limit()).expect("room");
        let [_, middle, _] = [allocate(), allocate(), allocate()];
        heap.free(&arena, middle);
        assert_eq!(heap.allocate((&arena, &pool), bytes, 0), Some(middle));
    }
}

#[test]
fn a_heap_is_rebuilt_around_its_extents() {
    let ((arena, _), page) = (memory(1 << 20), page_bytes());
    let extents = [(60, 2_000), (2_060, page), (3 * page, 2 * page), (9 * SLAB + 8, 100)];
    let extents = extents.map(|(offset, bytes)| Span { offset: SLAB + offset, bytes });
    let mut heap = Heap::around(&arena, SLAB, &extents).expect("no file");
    assert_eq!((heap.usage().resident, heap.usage().free), (5 * page, 2 * page - 2_100));
    extents.into_iter().for_each(|span| heap.free(&arena, span));
    assert_eq!((heap.usage().free, heap.usage().longest), (5 * page, 2 * page));
}
