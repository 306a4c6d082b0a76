//! What `ringctl memory` says about compression: its gain, what stays plain, and what to change.

use ringcache_engine::limits::PACKED_VALUE_BYTES_MAX;
use ringcache_monitor::memory::{CompressionEstimate, MemoryReport, UncompressedBytes};

use super::{bytes, percent, readable};

/// A smaller gain is not worth its CPU time.
const GAIN_MIN: f64 = 1.1;
/// The share of the bytes from which a reason is named, and from which it is worth a change.
const NAMED_SHARE: f64 = 0.01;
const ADVISED_SHARE: f64 = 0.1;

/// A dictionary beats a client's zlib only for short values, and long ones may exceed `-I` without
/// it.
const CLIENT_ADVICE: &str = "\
Values that were below 16 KB before a client compressed them would shrink further with --compress.
Unless you have done so, raise the client's threshold. Longer values rightly stay in this list.
  PHP         memcached.compression_threshold=16384 and memcached.compression_type=zlib
  pymemcache  CompressedSerde(min_compress_len=16384)
  Dalli       compression_min_size: 16384
  Rails       compress_threshold: 16384
";

pub(super) fn describe(report: &MemoryReport) -> String {
    let (total, mut text) = (&report.total, String::new());
    if total.saved_bytes > 0 {
        let (plain, ratio) = (bytes(total.plain_bytes() as f64), total.ratio());
        text += &format!("Uncompressed, they would take {plain}: {ratio:.1} times as much.\n");
        text += &match report.compression_cpu_seconds {
            Some(it) => format!("Compressing has taken {it:.1} s of CPU time since the start.\n"),
            None => "Without --compress, that gain ends within about a day.\n".into(),
        };
    }
    text.extend(report.compression.map(|it| estimate(report, it)));
    text.extend(report.uncompressed.as_ref().map(|it| reasons(report, it)));
    text
}

fn estimate(report: &MemoryReport, estimate: CompressionEstimate) -> String {
    let CompressionEstimate { nodes, gain, hit_ratio } = estimate;
    if gain < GAIN_MIN {
        let further = if report.total.saved_bytes > 0 { " further" } else { "" };
        return format!("--compress would hardly shrink these values{further}.\n");
    }
    let place = if nodes < report.nodes { "the nodes without it" } else { "the same memory" };
    let hits = hit_ratio.map(|it| format!(",\nfor a hit ratio of about {}", percent(it)));
    let hits = hits.unwrap_or_default();
    format!("With --compress, {place} would hold about {gain:.1} times as many records{hits}.\n")
}

fn reasons(report: &MemoryReport, plain: &UncompressedBytes) -> String {
    let all = report.total.bytes.saturating_sub(report.flash.unwrap_or_default().bytes);
    let (share, mut text) = (|part: u64| part as f64 / all.max(1) as f64, String::new());
    let is_on = report.compression_cpu_seconds.is_some();
    if is_on {
        let least = bytes(all.saturating_sub(plain.savable) as f64);
        text += &format!("Fully compressed, the records in memory would take about {least}.\n");
    }
    let too_long = format!(
        "too long: let the client compress values above {} MiB",
        PACKED_VALUE_BYTES_MAX >> 20
    );
    let rows = [
        (
            if is_on { plain.not_needed } else { 0 },
            "not needed yet: new, hot, or the node has room",
        ),
        (plain.incompressible, "do not shrink: compressed or encrypted by a client, or random"),
        (plain.too_short, "too short to gain"),
        (plain.too_long, &too_long),
        (plain.excepted, "named by --compress-except"),
    ];
    let named = rows.iter().filter(|(part, _)| share(*part) >= NAMED_SHARE);
    let lines = String::from_iter(
        named.map(|(part, why)| format!("{:>9}  {why}\n", percent(share(*part)))),
    );
    if !lines.is_empty() {
        let verb = if is_on { "are" } else { "would stay" };
        text += &format!("These bytes {verb} uncompressed:\n{lines}");
    }
    if share(plain.incompressible) >= ADVISED_SHARE {
        text += CLIENT_ADVICE;
    }
    for prefix in plain.unused_exceptions.iter().map(|it| readable(it)) {
        text += &format!(
            "--compress-except {prefix} matches no sampled key: see the prefixes below.\n"
        );
    }
    text
}
