//! Tests of the memory budget, which must be exact to the page.

use super::*;

const SLAB: u64 = 64 * 1024;

fn pool(limit_slabs: u64, slabs: u32) -> (Pool, Arena) {
    let arena = Arena::reserve(u64::from(slabs) * SLAB).expect("address space");
    (Pool::new(SLAB, 1, limit_slabs * SLAB, FreeSpace::around(Vec::new(), slabs), 0), arena)
}

#[test]
fn the_budget_is_kept_and_address_space_is_reused() {
    let (pool, arena) = pool(4, 64);
    let limit = pool.limit();
    let taken: Vec<_> = std::iter::from_fn(|| pool.take_slab(&arena, limit)).collect();
    assert_eq!(taken.len(), 4);
    assert!(!pool.charge(1, limit), "the budget is spent");
    for _ in 0..1000 {
        pool.retire_slab();
        assert_eq!(pool.used(), 3 * SLAB);
        pool.recycle_slab(&arena, taken[0]);
        assert_eq!(pool.take_slab(&arena, limit), Some(taken[0]), "the same address space");
    }
}

/// Retired memory is not free yet: it uses up the overdraft.
#[test]
fn memory_in_use_and_retired_memory_exceed_the_limit_by_the_overdraft_at_most() {
    let (pool, arena) = pool(16, 4096);
    let mut taken = Vec::new();
    while let Some(slab) = pool.take_slab(&arena, pool.hard_limit()) {
        taken.push(slab);
    }
    assert_eq!(taken.len() as u64 * SLAB, 16 * SLAB + limits::OVERDRAFT_BYTES_MIN);
    taken.iter().for_each(|_| pool.retire_slab());
    assert!(pool.take_slab(&arena, pool.hard_limit()).is_none(), "nothing was recycled yet");
    assert_eq!((pool.used(), pool.writable()), (0, 0));
    pool.recycle_slab(&arena, taken[0]);
    assert!(pool.take_slab(&arena, pool.limit()).is_some());
}

#[test]
fn the_overdraft_follows_the_limit() {
    let (pool, _arena) = pool(16, 64);
    for (limit, overdraft) in [(16 * SLAB, 4 << 20), (256 << 20, 8 << 20), (8 << 30, 24 << 20)] {
        assert!(pool.set_limit(limit));
        assert_eq!(pool.hard_limit(), limit + overdraft);
    }
}

#[test]
fn unused_memory_returns_to_the_kernel() {
    let (pool, arena) = pool(4096, 8192);
    let taken: Vec<_> =
        (0..2048).map(|_| pool.take_slab(&arena, pool.limit()).expect("room")).collect();
    for number in taken {
        pool.retire_slab();
        pool.recycle_slab(&arena, number);
    }
    assert_eq!(pool.lists().warm(), WARM_BYTES_MAX, "after a peak");
    pool.tick(&arena, Seconds(1));
    let number = pool.take_slab(&arena, pool.limit()).expect("room");
    pool.retire_slab();
    pool.recycle_slab(&arena, number);
    pool.tick(&arena, Seconds(1));
    assert_eq!(pool.lists().warm(), WARM_BYTES_MAX, "still the same second");
    pool.tick(&arena, Seconds(2));
    assert_eq!(pool.lists().warm(), SLAB, "the memory used in the last second stays warm");
}

#[test]
fn warm_slabs_are_allocated_first() {
    let (pool, arena) = pool(64, 4096);
    pool.warm_up(&arena);
    let slabs = HUGE_PAGE_BYTES / SLAB;
    assert_eq!(pool.lists().warm(), HUGE_PAGE_BYTES);
    pool.warm_up(&arena);
    assert_eq!(pool.lists().warm(), HUGE_PAGE_BYTES, "not while some are warm");
    let take = || pool.take_slab(&arena, pool.limit()).map(|number| number.0);
    let taken: Vec<u32> = (0..slabs).map(|_| take().expect("room")).collect();
    assert!(arena.can_be_huge(u64::from(taken[0]) * SLAB) && taken.is_sorted());
    assert_eq!(pool.lists().warm(), 0);
    assert!(pool.set_limit(3 * HUGE_PAGE_BYTES / 2));
    pool.lower_limit(0);
    pool.warm_up(&arena);
    assert_eq!(pool.lists().warm(), 0, "not beyond the limit");
    assert!(take().is_some(), "slabs before the huge page are still free");
}

/// Heaps that use most of the address space but little memory leave no address space for others.
#[test]
fn a_shortage_of_address_space_lowers_the_limit_temporarily() {
    let (pool, arena) = pool(64, 64);
    let take =
        |bytes| pool.charge(bytes, pool.hard_limit()).then(|| pool.take_zone(&arena, bytes))?;
    let zones: Vec<_> = std::iter::from_fn(|| take(4096)).collect();
    assert_eq!(pool.take_slab(&arena, pool.limit()), None);
    assert_eq!(pool.limit(), zones.len() as u64 * 4096, "what is in use");
    zones.into_iter().take(16).for_each(|zone| assert!(pool.return_zone(zone).is_some()));
    assert!(take(20 * SLAB).is_some(), "free addresses merge");
    (0..64).for_each(|second| pool.tick(&arena, Seconds(second)));
    assert_eq!(pool.limit(), 64 * SLAB);
}

/// Slabs are allocated and freed: every byte is in use, retired or warm, and the total is bounded.
/// `heap/tests.rs` does the same for extents.
#[test]
fn bytes_are_counted_exactly() {
    let (pool, arena) = pool(64, 4096);
    let (mut taken, mut seed) = (Vec::new(), 1_u64);
    for step in 0..20_000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (draw, number) = (seed >> 33, pool.take_slab(&arena, pool.limit()));
        taken.extend(number);
        if number.is_none() || draw.is_multiple_of(3) {
            pool.retire_slab();
            pool.recycle_slab(&arena, taken.swap_remove(draw as usize % taken.len()));
        }
        assert_eq!(pool.used(), taken.len() as u64 * SLAB, "in step {step}");
        assert!(pool.used() <= pool.limit() && !pool.has_retired());
        assert!(pool.used() + pool.lists().warm() <= pool.hard_limit(), "in step {step}");
    }
}
