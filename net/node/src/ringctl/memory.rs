//! `ringctl memory`: its arguments, and its result as text.

mod compression;

use clap::Args;
use ringcache_monitor::admin::AdminRequest;
use ringcache_monitor::key_text::{printable, readable, unescape};
use ringcache_monitor::memory::{
    FlashUsage, MemoryQuery, MemoryReport, MemoryScope, RecordGroup, SizingReport,
};
use ringcache_monitor::units::{bytes, count, percent};

/// A smaller gain of the hit ratio is within the error of its estimate.
const GAIN_MIN: f64 = 0.01;
/// With fewer simulated keys, the estimates can be off by more than a few percentage points.
const RELIABLE_KEYS: u64 = 500;

/// The arguments of `ringctl memory`.
#[derive(Args)]
pub struct MemoryArgs {
    /// In a cluster: only this node, with the records that it has as a replica
    #[arg(long)]
    node: bool,
    #[command(flatten)]
    prefixes: PrefixDepth,
    /// The byte that ends a prefix; by default the node's -D, which is a colon
    #[arg(long, value_name = "CHAR", value_parser = one_byte)]
    delimiter: Option<u8>,
    /// Number of prefixes to show
    #[arg(long, default_value_t = 10, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
}

/// The flag of the commands that group keys by prefix.
#[derive(Args, Clone, Copy)]
pub struct PrefixDepth {
    /// Number of delimiters in a prefix: 2 separates app:user: from app:page:. By default 1, and
    /// more for a prefix that nearly all keys have
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(1..))]
    pub depth: Option<u8>,
}

fn one_byte(text: &str) -> Result<u8, &'static str> {
    match unescape(text)[..] {
        [byte] => Ok(byte),
        _ => Err(r"a delimiter is one ASCII character, or \xNN"),
    }
}

impl MemoryArgs {
    /// The request to the node.
    pub fn request(&self) -> AdminRequest {
        let scope = if self.node { MemoryScope::Node } else { MemoryScope::Cluster };
        let Self { prefixes: PrefixDepth { depth }, delimiter, limit, .. } = *self;
        let (is_unsplit, depth) = (depth == Some(1), depth.unwrap_or(1));
        let query = MemoryQuery {
            scope,
            delimiter,
            depth,
            is_unsplit,
            limit: limit.into(),
            is_for_page: false,
        };
        AdminRequest::Memory { query }
    }
}

/// The report as sentences and tables.
pub fn describe(report: &MemoryReport) -> String {
    let mut text = String::new();
    for error in &report.errors {
        text += &format!("Incomplete: {}.\n", printable(error));
    }
    if report.nodes == 0 {
        return text + "No primary has answered: see `ringctl cluster status`.\n";
    }
    if !report.errors.is_empty() {
        text += "See `ringctl cluster status`. The figures below are those of the other nodes.\n\n";
    }
    text += &summary(report);
    text += &match (&report.flash, &report.sizing) {
        (Some(flash), _) => tiers(report, flash),
        (None, Some(sizing)) => advice(sizing),
        (None, None) => {
            "Whether more memory would help is unknown: there are too few recent reads.\n".into()
        }
    };
    text += &compression::describe(report);
    if report.total.records > 0 {
        let has_ratios = report.total.saved_bytes > 0;
        let name = |group: &RecordGroup| match group.name.as_str() {
            "" => "(no delimiter)".to_owned(),
            name => readable(name),
        };
        let named = report.prefixes.iter().map(|group| (name(group), group));
        text += &table(
            "PREFIX",
            has_ratios,
            named.chain([("(all others)".into(), &report.other_prefixes)]),
        );
        for (title, groups) in
            [("VALUE SIZE", &report.value_sizes), ("REMAINING TTL", &report.times_to_live)]
        {
            text +=
                &table(title, has_ratios, groups.iter().map(|group| (group.name.clone(), group)));
        }
    }
    text.extend(report.sizing.as_ref().map(hit_ratios));
    text + &sources(report)
}

fn tiers(MemoryReport { total, limit_bytes, .. }: &MemoryReport, flash: &FlashUsage) -> String {
    let tier = |records: u64, used: u64, limit: u64| {
        format!("{} with {} of {}", count(records as f64), bytes(used as f64), bytes(limit as f64))
    };
    let (records, used) = (total.records - flash.records, total.bytes - flash.bytes);
    format!(
        "In memory: {}. On flash: {}; their index takes {} of the memory.\n",
        tier(records, used, *limit_bytes),
        tier(flash.records, flash.bytes, flash.limit_bytes),
        bytes(flash.index_bytes as f64)
    )
}

fn summary(MemoryReport { total, nodes, limit_bytes, flash, .. }: &MemoryReport) -> String {
    let limit = bytes((limit_bytes + flash.unwrap_or_default().limit_bytes) as f64);
    let memory = if *nodes > 1 { format!("the {limit} of {nodes} primaries") } else { limit };
    let records = match total.records {
        0 => return format!("There are no records in {memory}.\n"),
        1 => "1 record takes".to_owned(),
        records => format!("{} records take", count(records as f64)),
    };
    format!(
        "{records} {} of {memory}; {} of that was never read.\n",
        bytes(total.bytes as f64),
        never_read(total)
    )
}

fn never_read(group: &RecordGroup) -> String {
    percent(group.never_read_bytes as f64 / group.bytes.max(1) as f64)
}

fn advice(sizing: &SizingReport) -> String {
    let ratio_at = |factor: f64| {
        sizing.sizes.iter().find(|size| size.factor == factor).map_or(0.0, |size| size.hit_ratio)
    };
    let now = ratio_at(1.0);
    let helpful = [(2.0, "Twice"), (4.0, "Four times")]
        .into_iter()
        .find(|(factor, _)| ratio_at(*factor) - now >= GAIN_MIN);
    match helpful {
        Some((factor, words)) => format!(
            "{words} the memory would raise the hit ratio from {} to about {}.\n",
            percent(now),
            percent(ratio_at(factor))
        ),
        None => format!("More memory would hardly raise the hit ratio of {}.\n", percent(now)),
    }
}

/// The name comes last, because its width is unknown.
fn table<'r>(
    title: &str,
    has_ratios: bool,
    groups: impl Iterator<Item = (String, &'r RecordGroup)>,
) -> String {
    let rows = groups.filter(|(_, group)| group.records > 0).map(|(name, group)| {
        let (records, size) = (count(group.records as f64), bytes(group.bytes as f64));
        let (share, unread) = (percent(group.share), never_read(group));
        let ratio = if has_ratios { format!("{:>5.1}  ", group.ratio()) } else { String::new() };
        format!("{records:>8}  {size:>9}  {share:>7}  {unread:>10}  {ratio}{name}\n")
    });
    let (ratio, rows) = (if has_ratios { "RATIO  " } else { "" }, rows.collect::<String>());
    format!("\n RECORDS      BYTES    SHARE  NEVER READ  {ratio}{title}\n{rows}")
}

fn hit_ratios(sizing: &SizingReport) -> String {
    let rows = sizing.sizes.iter().map(|size| {
        let (memory, ratio) = (bytes(size.limit_bytes as f64), percent(size.hit_ratio));
        let kind = if size.factor == 1.0 { "measured" } else { "estimated" };
        format!("{:>6} x  {memory:>9}  {ratio:>9}  {kind}\n", size.factor)
    });
    format!("\n      -m     MEMORY  HIT RATIO\n{}", rows.collect::<String>())
}

fn sources(report: &MemoryReport) -> String {
    let mut text = match report.is_exact {
        true if report.errors.is_empty() => "\nAll records were counted.\n".to_owned(),
        true => "\nAll records of the nodes that answered were counted.\n".to_owned(),
        false => format!(
            "\nEstimated from a sample of {} records; shares are right to about {:.1} points.\n",
            count(report.sampled_records as f64),
            (200.0 * report.share_error).max(0.1)
        ),
    };
    if let Some(sizing) = &report.sizing {
        let doubt = if sizing.sampled_keys < RELIABLE_KEYS { ", so they are rough" } else { "" };
        text += &format!(
            "Hit ratios are for {} recent reads; the estimates simulate {} keys{doubt}.\n",
            count(sizing.reads as f64),
            count(sizing.sampled_keys as f64)
        );
    }
    text
}
