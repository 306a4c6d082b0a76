//! Tests of the census, the recent reads, and the sums over nodes.

use super::*;
use crate::prefixes::PrefixRule;

fn record(key: &[u8], value_bytes: usize) -> SampledRecord<'_> {
    SampledRecord {
        key,
        value_bytes,
        bytes: value_bytes,
        saved_bytes: 0,
        ttl_seconds: None,
        is_read: false,
    }
}

fn finished(census: Census, fraction: f64, limit: usize) -> MemoryReport {
    let mut report = census.into_report(fraction);
    report.finish(limit);
    report
}

fn bytes_by_name(groups: &[RecordGroup]) -> Vec<(&str, u64)> {
    let used = groups.iter().filter(|group| group.records > 0);
    used.map(|group| (group.name.as_str(), group.bytes)).collect()
}

#[test]
fn prefixes_end_at_the_chosen_delimiter() {
    let keys: [&[u8]; 5] = [b"a:b:c:1", b"a:b:2", b"a:3", b"plain", b"\x1b\xff<b>:4"];
    let count = |depth| {
        let mut census = Census::new(PrefixRule::fixed(b':', depth));
        keys.iter().zip([16, 8, 4, 2, 1]).for_each(|(key, size)| census.add(record(key, size), 1));
        finished(census, 1.0, 10)
    };
    let odd = (r"\x1b\xff<b>:", 1);
    assert_eq!(bytes_by_name(&count(1).prefixes), [("a:", 28), ("", 2), odd]);
    assert_eq!(bytes_by_name(&count(2).prefixes), [("a:b:", 24), ("a:", 4), ("", 2), odd]);
    assert!(count(1).is_exact && count(1).share_error == 0.0);
}

#[test]
fn groups_include_their_upper_bounds() {
    let mut census = Census::new(PrefixRule::fixed(b':', 1));
    for (size, ttl_seconds) in [(64, Some(60)), (65, Some(61)), (2 << 20, None)] {
        census.add(SampledRecord { ttl_seconds, is_read: size == 64, ..record(b"k", size) }, 1);
    }
    let report = finished(census, 0.5, 10);
    let sizes = [("up to 64 B", 128), ("up to 256 B", 130), ("over 1 MiB", 4 << 20)];
    assert_eq!(bytes_by_name(&report.value_sizes), sizes);
    let times = [("up to 1 min", 128), ("up to 10 min", 130), ("no expiry", 4 << 20)];
    assert_eq!(bytes_by_name(&report.times_to_live), times);
    assert_eq!((report.total.records, report.total.never_read_records), (6, 4));
    assert!(!report.is_exact && report.share_error > 0.3, "one record has nearly all bytes");
}

#[test]
fn a_large_prefix_stays_whole_among_countless_small_ones() {
    let mut census = Census::new(PrefixRule::fixed(b':', 1));
    for number in 0..100_000 {
        let key = if number % 20 == 19 { "user:".to_owned() } else { format!("{number}:") };
        census.add(record(key.as_bytes(), 100), 1);
    }
    let mut report = census.into_report(1.0);
    assert!(report.prefixes.len() <= 2048, "{} prefixes", report.prefixes.len());
    report.finish(1);
    assert_eq!(bytes_by_name(&report.prefixes), [("user:", 500_000)]);
    assert_eq!((report.other_prefixes.records, report.other_prefixes.share), (95_000, 0.95));
}

#[test]
fn a_sample_does_not_multiply_a_single_record() {
    let mut census = Census::new(PrefixRule::fixed(b':', 1));
    census.add(record(b"alone:1", 10), 1);
    (0..1000).for_each(|_| census.add(record(b"user:1", 100), 1));
    let report = finished(census, 0.1, 10);
    assert_eq!(bytes_by_name(&report.prefixes), [("user:", 1_000_000)]);
    assert_eq!(report.other_prefixes.bytes, 100);
}

const FACTORS: &[f64] = &[0.25, 0.5, 1.0, 2.0, 4.0];

fn hit_ratios(sizing: &SizingReport) -> Vec<u32> {
    sizing.sizes.iter().map(|size| (100.0 * size.hit_ratio).round() as u32).collect()
}

#[test]
fn estimates_are_possible_hit_ratios_and_old_reads_fade() {
    let mut reads = RecentReads::new(FACTORS);
    reads.add(1, 500, 499, &[0.0; 5]);
    assert_eq!(reads.report(1), None);
    reads.add(0, 8000, 2000, &[9000.0, -100.0, 0.0, -2500.0, -1000.0]);
    assert_eq!(hit_ratios(&reads.report(1).expect("enough reads")), [0, 80, 80, 100, 100]);
    reads.add(1800, 8000, 7000, &[0.0; 5]);
    assert_eq!(hit_ratios(&reads.report(1).expect("enough reads"))[2], 40);
    reads.add(86_400, 8000, 7000, &[0.0; 5]);
    assert_eq!(reads.report(1), None);
}

#[test]
fn nodes_count_by_their_bytes_and_their_reads() {
    let mut sum = MemoryReport::default();
    for (key, size, hits, misses) in [("a:1", 300, 3000, 0), ("b:1", 100, 0, 1000)] {
        let (mut census, mut reads) =
            (Census::new(PrefixRule::fixed(b':', 1)), RecentReads::new(FACTORS));
        census.add(record(key.as_bytes(), size), 1);
        census.add(record(b"both:1", 200), 1);
        reads.add(1, hits, misses, &[0.0; 5]);
        let sizing = reads.report(1);
        sum.add(MemoryReport { nodes: 1, limit_bytes: 1000, sizing, ..census.into_report(1.0) });
    }
    sum.finish(2);
    assert_eq!(bytes_by_name(&sum.prefixes), [("both:", 400), ("a:", 300)]);
    assert_eq!((sum.nodes, sum.prefixes[0].share, sum.other_prefixes.bytes), (2, 0.5, 100));
    let sizing = sum.sizing.expect("enough reads");
    assert_eq!((hit_ratios(&sizing), sizing.sizes[3].limit_bytes), (vec![75; 5], 4000));
}
