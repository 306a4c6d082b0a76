//! The commands that inspect keys, and their results as text: `hot`, `keys` and `explain-miss`.
//! `memory` has its own module.

use std::num::NonZeroUsize;

use clap::{Subcommand, ValueEnum};
use ringcache_monitor::admin::{
    AdminRequest, HotEntry, HotReport, KeyState, ListedKey, ListingEnd, MissExplanation, MissReason,
};
use ringcache_monitor::key_text::printable;

use crate::keys;
use crate::memory::{self, MemoryArgs, PrefixDepth};
use crate::result::TypedResult;

/// The first line of a list of keys. The key comes last, because its width is unknown.
pub const KEYS_HEADER: &str = "     BYTES       TTL      IDLE  KEY\n";

/// A command that inspects keys.
#[derive(Subcommand)]
pub enum InspectCommand {
    /// Show the node's busiest keys and prefixes of the last 5 seconds, estimated from samples
    Hot {
        /// What to rank by
        #[arg(long, value_enum, default_value_t = Measure::Requests, value_name = "MEASURE")]
        by: Measure,
        #[command(flatten)]
        prefixes: PrefixDepth,
        /// Rows of each table
        #[arg(long, default_value = "10", value_name = "N")]
        limit: NonZeroUsize,
    },
    /// List the keys of the node, or of its whole cluster, in no particular order
    Keys {
        /// Only keys that start with this text; \xNN is any byte
        #[arg(long, value_parser = keys::parser())]
        prefix: Option<String>,
        /// Stop after this many keys; 0 lists all
        #[arg(long, default_value_t = 100, value_name = "N")]
        limit: u64,
    },
    /// Tell whether a key was evicted, has expired, was deleted or flushed, or was never seen
    ExplainMiss {
        /// The key; \xNN is any byte
        #[arg(value_parser = keys::parser())]
        key: String,
    },
    /// Show what fills the memory of the node or its cluster, and whether more would help
    Memory(MemoryArgs),
}

/// The measure by which hot keys are ranked.
#[derive(Clone, Copy, ValueEnum)]
pub enum Measure {
    Requests,
    Bytes,
}

impl InspectCommand {
    /// The request to the node.
    pub fn request(&self) -> AdminRequest {
        match self {
            Self::Hot { limit, prefixes, .. } => {
                AdminRequest::Hot { limit: limit.get(), depth: prefixes.depth }
            }
            Self::Keys { prefix, limit } => AdminRequest::Keys {
                prefix: prefix.clone().unwrap_or_default(),
                limit: if *limit == 0 { u64::MAX } else { *limit },
            },
            Self::ExplainMiss { key } => AdminRequest::ExplainMiss { key: key.clone() },
            Self::Memory(args) => args.request(),
        }
    }

    /// The result as text; `None` if it belongs to another command.
    pub fn describe(&self, result: &TypedResult) -> Option<String> {
        Some(match (self, result) {
            (Self::Hot { by, .. }, TypedResult::Hot(report)) => hot_tables(report, *by),
            (
                Self::Keys { prefix: Some(prefix), .. },
                TypedResult::Keys(ListingEnd { listed: 0, .. }),
            ) if prefix.ends_with('*') => {
                "No key matches. --prefix takes no pattern: omit the *.\n".to_owned()
            }
            (_, TypedResult::Keys(end)) => match end {
                ListingEnd { has_more: true, .. } => "More keys match: raise --limit.\n".to_owned(),
                ListingEnd { listed: 0, .. } => "No key matches.\n".to_owned(),
                ListingEnd { .. } => String::new(),
            },
            (_, TypedResult::Miss(miss)) => explanation(miss),
            (_, TypedResult::Memory(report)) => memory::describe(report),
            _ => return None,
        })
    }
}

fn hot_tables(report: &HotReport, by: Measure) -> String {
    let HotReport { seconds, requests_per_second: requests, bytes_per_second: bytes, .. } = *report;
    if requests == 0.0 {
        // A new node has measured no time yet, which older versions report as -0.0.
        let period =
            if seconds < 1.0 { "yet".to_owned() } else { format!("in the last {seconds:.0} s") };
        // Only the nodes of a cluster report the origins of their reads.
        let hint = if report.reads.is_some() {
            " In a cluster, a request is counted at the primary of its key."
        } else {
            ""
        };
        return format!("This node has executed no request {period}.{hint}\n");
    }
    let mut text = format!(
        "{} requests/s and {} bytes/s in the last {seconds:.0} s\n",
        rate(requests),
        rate(bytes)
    );
    if report.keys.by_requests.is_empty() {
        text += "\nNo single key stands out.\n";
    }
    for (title, ranking) in [("KEY", &report.keys), ("PREFIX", &report.prefixes)] {
        let entries = match by {
            Measure::Requests => &ranking.by_requests,
            Measure::Bytes => &ranking.by_bytes,
        };
        if !entries.is_empty() {
            text += &format!("\nREQUESTS/S  SHARE  ERROR  WRITES  BYTES/S  SHARE  {title}\n");
            text.extend(entries.iter().map(|entry| hot_row(entry, report)));
        }
    }
    text
}

fn hot_row(entry: &HotEntry, all: &HotReport) -> String {
    format!(
        "{:>10} {:>5.1}% {:>5.0}% {:>6.0}% {:>8} {:>5.1}%  {}\n",
        rate(entry.requests_per_second),
        100.0 * entry.requests_per_second / all.requests_per_second,
        100.0 * entry.relative_error,
        100.0 * entry.writes_per_second / entry.requests_per_second,
        rate(entry.bytes_per_second),
        100.0 * entry.bytes_per_second / all.bytes_per_second,
        keys::shown(&entry.name)
    )
}

fn rate(number: f64) -> String {
    let units = [(1e9, "G"), (1e6, "M"), (1e3, "k")];
    let (unit, suffix) = units.into_iter().find(|(unit, _)| number >= *unit).unwrap_or((1.0, ""));
    format!("{:.1}{suffix}", number / unit)
}

/// A row below [`KEYS_HEADER`].
pub fn key_row(listed: &ListedKey) -> String {
    let ttl = listed.ttl_seconds.map_or("-".to_owned(), duration);
    let idle = duration(listed.idle_seconds);
    format!("{:>10}  {ttl:>8}  {idle:>8}  {}\n", listed.value_bytes, keys::shown(&listed.key))
}

fn duration(seconds: u32) -> String {
    let (minutes, hours) = (seconds / 60, seconds / 3600);
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{minutes}m{:02}s", seconds % 60),
        3600..86_400 => format!("{hours}h{:02}m", minutes % 60),
        _ => format!("{}d{:02}h", hours / 24, hours % 24),
    }
}

/// The end of a sentence about a deleted or evicted key.
fn because(reason: Option<MissReason>) -> Option<&'static str> {
    Some(match reason? {
        MissReason::Delete => "by a client",
        MissReason::Discarded => {
            "because a set of it failed, a change found it missing, or its memory was corrupted"
        }
        MissReason::NotInCopy => "because a full sync from the primary did not contain it",
        MissReason::SlotCleared => "because its slot was cleared for a move between nodes",
        MissReason::MemoryLimit => "because its memory was needed",
        MissReason::NoSpace => {
            "below the limit of -m, because the file system of -e or the address space was full"
        }
        MissReason::EvictedSomewhere => "by this node or by another one that has its records",
        MissReason::NoRoom => "because no memory was free when it came from a node or a backup",
        MissReason::EqualHashes => "because too many keys had the same hash",
        MissReason::Corrupted => "because its memory was corrupted",
        MissReason::FlashFull => "from flash, because its file or its half of the memory was full",
        MissReason::FlashFailed => "because it could not be written to flash or read from there",
        MissReason::Other => "for a reason that only a newer ringctl knows",
    })
}

fn explanation(answer: &MissExplanation) -> String {
    let ago = |seconds: &Option<u32>| {
        seconds.map_or("at an unknown time".to_owned(), |seconds| duration(seconds) + " ago")
    };
    let state = match &answer.state {
        KeyState::Present { record } => format!(
            "is in the cache{}: {} bytes, last used {}{} ago, {}",
            if record.on_flash { ", on flash" } else { "" },
            record.value_bytes,
            if record.on_flash { "in memory " } else { "" },
            duration(record.idle_seconds),
            record.ttl_seconds.map_or("no expiry".to_owned(), |ttl| duration(ttl) + " to live"),
        ),
        KeyState::Deleted { seconds_ago } => {
            let reason = because(answer.reason).unwrap_or("by a delete or by a set that failed");
            format!("was deleted {}, {reason}", ago(seconds_ago))
        }
        KeyState::Expired { seconds_ago } => format!("expired {}", ago(seconds_ago)),
        KeyState::Evicted { seconds_ago } => {
            let reason =
                because(answer.reason).unwrap_or("for a reason that its node does not state");
            format!("was evicted {}, {reason}", ago(seconds_ago))
        }
        KeyState::Flushed { seconds_ago } => {
            format!("was removed by flush_all {}", ago(seconds_ago))
        }
        KeyState::Other => "is in a state that only a newer ringctl knows".to_owned(),
        KeyState::NeverSeen => {
            format!("was never seen since the node started {} ago", duration(answer.uptime_seconds))
        }
        KeyState::Unknown { remembered } => format!(
            "was never seen, or its removal is not among the {remembered} that its shard remembers"
        ),
    };
    let mut text = format!("{} {state}.\n", keys::shown(&answer.key));
    if let Some(slot) = answer.slot {
        let node = printable(answer.node.as_deref().unwrap_or("this node"));
        text += &format!("Its slot {slot} is served by {node}.\n");
        if matches!(answer.state, KeyState::NeverSeen | KeyState::Unknown { .. }) {
            text += "If the slot has moved or its node has failed, earlier events are unknown.\n";
        }
    }
    text
}
