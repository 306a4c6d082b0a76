//! Slots follow the choice of each client. `tests/clients` compares that with the real ones.

use super::*;

fn list(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("cache-{number}:11211")).collect()
}

fn rule(name: &str, count: usize) -> SlotRule {
    SlotRule::parse(&format!("{name} {}", list(count).join(","))).unwrap()
}

fn keys() -> impl Iterator<Item = Vec<u8>> {
    (0..10_000_u64).map(|number| format!("user:{}", number * 7919).into())
}

/// The choice of the client itself, without slots.
fn chosen(name: &str, count: usize) -> Vec<usize> {
    let (rule, list) = (rule(name, count), list(count));
    match rule.distribution {
        Distribution::Remainder(hash) => keys().map(|key| hash(&key) as usize % count).collect(),
        Distribution::Ring(hash, points) => {
            let ring = ServerRing::of(&list, points);
            keys().map(|key| ring.server(hash(&key))).collect()
        }
        Distribution::Rendezvous(score) => {
            keys().filter_map(|key| (0..count).max_by_key(|at| score(&list[*at], &key))).collect()
        }
        Distribution::Jump => keys().map(|key| jump::chosen(&key, count)).collect(),
    }
}

/// The number of ranges, and the percentage of the keys that take a hop, rounded up.
fn outcome(name: &str, first: usize, present: usize) -> (usize, usize) {
    let rule = rule(name, first);
    let ranges = rule.divide(&list(present));
    let server = |slot| ranges[ranges.partition_point(|it| it.0.end() <= slot)].1;
    let hops = keys().zip(chosen(name, present)).filter(|it| server(rule.slot(&it.0)) != it.1);
    (ranges.len(), hops.count().div_ceil(100))
}

#[test]
fn each_server_of_the_first_list_has_one_range_and_all_its_keys() {
    for name in SlotRule::names() {
        for count in [1, 3, 4, 11, 16, 64, SERVERS_MAX] {
            assert_eq!(outcome(name, count, count), (count, 0), "{name}");
        }
    }
}

#[test]
fn later_lists_cost_what_the_manual_says() {
    let changes = [(4, 3), (4, 5), (4, 8), (16, 17), (64, 65), (4, 11)];
    let percents = |name| changes.map(|(first, present)| outcome(name, first, present).1);
    assert_eq!(
        ["gomemcache", "libmemcached-ketama", "pymemcache", "jump"].map(percents),
        [[0, 0, 0, 0, 0, 92], [0, 1, 1, 1, 1, 2], [17, 23, 54, 10, 3, 68], [0, 1, 1, 1, 1, 2]]
    );
    assert_eq!([5, 8, 11].map(|length| outcome("jump", 4, length).0), [16, 125, 602]);
    assert_eq!([5, 8, 6, 7].map(|it| outcome("gomemcache", 4, it).0), [17, 24, 84, 840]);
}

#[test]
fn few_keys_take_a_hop_with_a_list_that_suits_jump() {
    for first in [1, 2, 3, 4, 5, 6, 7, 8, 12, 16, 24, 32, 48, 64, 99] {
        let lengths = jump::fitting_lengths(first);
        for length in [*lengths.start(), first + 1, SERVERS_MAX.min(*lengths.end())] {
            let (_, percent) = outcome("jump", first, length);
            assert!(percent <= 3, "from {first} to {length} servers: {percent} %");
        }
    }
}

#[test]
fn a_list_that_does_not_suit_has_the_nearest_lengths_that_do() {
    let better = |name, length| rule(name, 4).suitable_lengths(length);
    assert_eq!(better("gomemcache", 11), [10, 12]);
    assert_eq!(better("jump", 20), [12]);
    assert_eq!(better("pymemcache", 5), [0; 0]);
}

#[test]
fn growth_with_jump_moves_slots_only_to_the_new_server() {
    let rule = rule("jump", 3);
    for length in 1..20 {
        let before = rule.servers_of_slots(&list(length));
        let after = rule.servers_of_slots(&list(length + 1));
        let moved = Vec::from_iter(before.iter().zip(&after).filter(|(old, new)| old != new));
        assert!(moved.iter().all(|(_, new)| **new == length), "{length}");
        assert!(moved.len().abs_diff(ALL / (length + 1)) * 20 < moved.len(), "{length}");
    }
}

#[test]
fn jump_sorts_the_list_as_its_clients_do() {
    let sorted = "10.0.0.9:1,10.0.0.10:1,[::1]:1,c-2.x:9,c-2.x:11,c-010.x:1,c-11.x:1,c-a:1";
    let mut list = Vec::from_iter(sorted.split(',').map(str::to_owned));
    list.reverse();
    assert_eq!(jump::natural_order(&list), Vec::from_iter((0..list.len()).rev()));
    let route = SlotRule::parse(&format!("jump {}", list.join(","))).unwrap().into_router();
    assert!(keys().all(|key| route(&key) == list.len() - 1 - jump::chosen(&key, list.len())));
}

#[test]
fn keys_use_most_slots_and_never_change_them() {
    let sums = SlotRule::names().map(|name| {
        let rule = rule(name, 4);
        let slots = Vec::from_iter(keys().map(|key| rule.slot(&key).to_le_bytes()));
        assert!(std::collections::BTreeSet::from_iter(&slots).len() > 6500, "{name}");
        crc_fast::crc32_iscsi(slots.as_flattened()) as u16
    });
    assert_eq!(sums, [18593, 18964, 19002, 31560, 63730, 60765, 21066, 56127, 1397, 20056]);
}
