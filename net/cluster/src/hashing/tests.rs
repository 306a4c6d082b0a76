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
        ["gomemcache", "libmemcached-ketama", "pymemcache"].map(percents),
        [[0, 0, 0, 0, 0, 92], [0, 1, 1, 1, 1, 2], [17, 23, 54, 10, 3, 68]]
    );
    assert_eq!([5, 8, 6, 7].map(|it| outcome("gomemcache", 4, it).0), [17, 24, 84, 840]);
}

#[test]
fn keys_use_most_slots_and_never_change_them() {
    let sums = SlotRule::names().map(|name| {
        let rule = rule(name, 4);
        let slots = Vec::from_iter(keys().map(|key| rule.slot(&key).to_le_bytes()));
        assert!(std::collections::BTreeSet::from_iter(&slots).len() > 6500, "{name}");
        crc_fast::crc32_iscsi(slots.as_flattened()) as u16
    });
    assert_eq!(sums, [18593, 18964, 19002, 31560, 63730, 60765, 21066, 56127, 1397]);
}
