//! The result of a trial, as JSON and as one screen.

use std::fmt;

use ringcache_cluster::SlotRule;
use ringcache_monitor::units::{bytes, count, counted, percent};
use serde::Serialize;

use super::forecast::{FleetCounts, Forecast, describe_range, is_wide};
use super::server::WatchedServer;
use crate::fleet::DetectedHashing;

/// A smaller saving is within the error of a forecast.
const MEMORY_SHARE_MAX: f64 = 0.9;
/// Clients count as compressing from this part of the bytes on.
const COMPRESSED_SHARE_MIN: f64 = 0.2;
/// Commands with a smaller part of the reads cannot change a forecast noticeably.
const NOTABLE_SHARE: f64 = 0.005;
/// A smaller loss of records is within the error of the sample.
const RECORDS_SHARE_MIN: f64 = 0.95;
const MIB: u64 = 1 << 20;
const OTHER_HOURS: &str = "the traffic of other hours, and Ringcache's CPU time and latency";
const REBUILDING: &str = "whether the application can rebuild every record that it misses";
const OTHER_SERVERS: &str = "servers that --from does not name: the suggested flags leave them out";
const STILL_FILLING: &str =
    "the final hit ratio, because its caches were still filling: raise --duration";

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum TrialVerdict {
    Gain,
    GainWithoutReplicas,
    NoGain,
}

/// docs/evaluating.md describes the fields.
#[derive(Serialize)]
pub(super) struct TrialReport {
    verdict: TrialVerdict,
    servers: u64,
    memory_bytes: u64,
    reads: u64,
    share: f64,
    hit_ratio_today: f64,
    hit_ratio_today_range: [f64; 2],
    with_replicas: SetupForecast,
    without_replicas: SetupForecast,
    clients_compress: bool,
    incompressible_share: f64,
    client_hashing: Option<DetectedHashing>,
    client_path: ClientPath,
    flags: Vec<String>,
    /// The records that nodes with these flags hold, relative to those of the servers.
    records_share: f64,
    /// The servers' CPU time per request, relative to that before the trial.
    cpu_ratio: Option<f64>,
    unseen: Vec<String>,
}

#[derive(Serialize)]
struct SetupForecast {
    hit_ratio: f64,
    hit_ratio_range: [f64; 2],
    is_lower_bound: bool,
    least_memory_bytes: Option<u64>,
    /// Whether the node for this setup had room for more.
    #[serde(skip)]
    is_filling: bool,
}

/// How the clients should connect, to keep their hits in a failure.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum ClientPath {
    Direct,
    Proxy,
}

impl ClientPath {
    fn of(hashing: Option<&DetectedHashing>) -> Self {
        // Keys that one library does not explain may be those of a second kind of client.
        let only = hashing.filter(|found| found.explains_all());
        if only.is_some_and(|found| SlotRule::can_skip_servers(found.name)) {
            Self::Direct
        } else {
            Self::Proxy
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Self::Direct => {
                "They can connect directly if you set them to skip a dead server \
                 (docs/connecting.md)."
            }
            Self::Proxy => {
                "Connect them through proxies, so that a failure costs no hits \
                 (docs/connecting.md)."
            }
        }
    }
}

impl TrialReport {
    pub fn new(
        servers: &[WatchedServer],
        forecast: Forecast,
        (incompressible_share, client_hashing): (f64, Option<DetectedHashing>),
        watched: &FleetCounts,
        unwatched: &FleetCounts,
    ) -> Self {
        let (memory_bytes, least) =
            (servers.iter().map(|it| it.memory_bytes).sum(), forecast.least_share());
        let setup = |replicas: usize| {
            let [least_hits, most_hits] = forecast.range_at(1.0 / (1 + replicas) as f64);
            let is_filling = forecast.points[replicas].is_filling;
            let range = [least_hits, if is_filling { 1.0 } else { most_hits }];
            let least_memory_bytes =
                least.map(|it| (it * memory_bytes as f64) as u64 * (1 + replicas as u64));
            SetupForecast {
                hit_ratio: range[0],
                hit_ratio_range: range,
                is_lower_bound: is_filling || is_wide(range),
                least_memory_bytes,
                is_filling,
            }
        };
        let cost = |counts: &FleetCounts| {
            let requests = counts.reads() + counts.stores;
            (requests >= 1000.0 && counts.cpu_seconds > 0.0).then(|| counts.cpu_seconds / requests)
        };
        // Each machine runs a primary and a replica, with today's memory unless that loses hits.
        let size = least.unwrap_or(1.0).max(0.5);
        let node_bytes = (size * memory_bytes as f64) as u64 / servers.len() as u64;
        let item_bytes = servers.iter().map(|it| it.item_bytes_max).max().filter(|it| *it > MIB);
        let mut flags = vec![format!("-m {}", node_bytes.div_ceil(MIB))];
        flags.extend(item_bytes.map(|it| format!("-I {}m", it.div_ceil(MIB))));
        flags.push("--replicas 1".into());
        flags.extend((incompressible_share < 0.9).then(|| "--compress".into()));
        flags.extend(client_hashing.as_ref().map(|it| format!("--client-hashing {}", it.name)));
        Self {
            verdict: match least {
                Some(share) if share <= 0.5 => TrialVerdict::Gain,
                Some(share) if share <= MEMORY_SHARE_MAX => TrialVerdict::GainWithoutReplicas,
                _ => TrialVerdict::NoGain,
            },
            servers: servers.len() as u64,
            memory_bytes,
            reads: watched.reads() as u64,
            share: forecast.share,
            hit_ratio_today: forecast.hit_ratio_today,
            hit_ratio_today_range: forecast.range_today,
            records_share: forecast.records_at(size),
            with_replicas: setup(1),
            without_replicas: setup(0),
            clients_compress: incompressible_share >= COMPRESSED_SHARE_MIN,
            incompressible_share,
            flags: flags
                .into_iter()
                .chain(
                    client_hashing
                        .as_ref()
                        .map(|it| format!("--client-servers {}", it.servers.join(","))),
                )
                .collect(),
            client_path: ClientPath::of(client_hashing.as_ref()),
            client_hashing,
            cpu_ratio: cost(watched).zip(cost(unwatched)).map(|(during, before)| during / before),
            unseen: unseen(watched, &forecast),
        }
    }

    fn write_table(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = bytes(self.memory_bytes as f64);
        let title = format!("HITS WITH {memory}");
        writeln!(out, "{title:>48}  LEAST MEMORY FOR TODAY'S HITS")?;
        writeln!(
            out,
            "{:<28}{:>20}",
            "memcached today",
            describe_range(self.hit_ratio_today_range)
        )?;
        for (name, setup, copies) in
            [("with", &self.with_replicas, 2), ("without", &self.without_replicas, 1)]
        {
            let hits = if setup.is_filling {
                format!("at least {}", percent(setup.hit_ratio))
            } else {
                describe_range(setup.hit_ratio_range)
            };
            let over = format!("over {}", bytes((self.memory_bytes * copies) as f64));
            let least = setup.least_memory_bytes.map_or(over, |it| bytes(it as f64));
            let name = format!("Ringcache {name} replicas");
            writeln!(out, "{name:<28}{hits:>20}  {least}")?;
        }
        Ok(())
    }

    fn describe_clients(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let share = percent(self.incompressible_share);
        writeln!(out, "{share} of the data is already compressed or encrypted.")?;
        if self.clients_compress {
            writeln!(
                out,
                "If the clients compress, raise their compression threshold to 16 KB to save more \
                 memory."
            )?;
        }
        match &self.client_hashing {
            Some(found) => {
                writeln!(
                    out,
                    "The clients choose servers as {} does, for {} of the keys.",
                    found.name,
                    percent(found.share)
                )?;
                if found.explains_all() {
                    return Ok(());
                }
                writeln!(
                    out,
                    "The other keys will be forwarded. They need a migration of their own, with \
                     --prefix (docs/bridge/migrate.md)."
                )
            }
            None if self.servers == 1 => {
                writeln!(out, "With one server, the trial cannot tell how the clients hash keys.")
            }
            None => writeln!(
                out,
                "The clients' hashing is unknown: name all servers, and spell them as the clients \
                 do."
            ),
        }
    }
}

fn unseen(counts: &FleetCounts, forecast: &Forecast) -> Vec<String> {
    let is_notable = |commands: f64| commands > NOTABLE_SHARE * counts.reads();
    let is_filling = forecast.points[0].is_filling;
    let reaches_end = forecast.least_share() == forecast.points.last().map(|it| it.size);
    let dropped =
        format!("{} of the events, which the servers dropped", percent(counts.dropped_share()));
    let skipped =
        format!("{} requests for keys with spaces and over 186 bytes", counts.skipped_steps);
    let all = [
        (true, OTHER_HOURS),
        (true, REBUILDING),
        (true, OTHER_SERVERS),
        (is_filling, STILL_FILLING),
        (reaches_end, "whether even less memory would keep today's hit ratio"),
        (counts.evictions == 0.0, "what memcached would lose with less memory: it evicted nothing"),
        (is_notable(counts.touches), "which touches were reads (gat)"),
        (
            is_notable(counts.counter_hits + counts.counter_misses),
            "incr and decr, which memcached reports as reads",
        ),
        (
            is_notable(counts.hidden_deletes),
            "deletes of missing keys, which memcached reports as reads",
        ),
        (counts.dropped_share() >= 0.001, &dropped),
        (counts.skipped_steps > 0.0, &skipped),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

impl fmt::Display for TrialReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict {
            TrialVerdict::Gain => {
                "A cluster with replicas keeps today's hit ratio with today's memory."
            }
            TrialVerdict::GainWithoutReplicas => {
                "Ringcache saves memory only without replicas. With replicas, it needs more than \
                 today."
            }
            TrialVerdict::NoGain => {
                "Ringcache gains neither hits nor memory here, and replicas would double the \
                 memory."
            }
        };
        writeln!(out, "{verdict}\n")?;
        self.write_table(out)?;
        writeln!(out)?;
        self.describe_clients(out)?;
        writeln!(out, "{}", self.client_path.advice())?;
        writeln!(
            out,
            "\nStart with {} nodes, a primary and a replica for each server. Give each these \
             flags:",
            2 * self.servers
        )?;
        writeln!(out, "  {}", self.flags.join(" "))?;
        if self.records_share < RECORDS_SHARE_MIN {
            let share = percent(self.records_share);
            writeln!(out, "These nodes hold only {share} as many records as memcached does.")?;
        }
        match self.servers {
            1 => writeln!(
                out,
                "A failover needs the replica on a second machine, and a --witness on a third."
            )?,
            2 => writeln!(
                out,
                "To survive the loss of either machine, add a --witness on a third one."
            )?,
            _ => {}
        }
        writeln!(out, "\nThe trial could not see:")?;
        self.unseen.iter().try_for_each(|text| writeln!(out, "- {text}"))?;
        let (reads, servers) = (count(self.reads as f64), counted(self.servers, "server"));
        writeln!(
            out,
            "\nThe trial watched {reads} reads at {servers}, and sampled {} of the keys.",
            percent(self.share)
        )?;
        self.cpu_ratio.map_or(Ok(()), |it| {
            writeln!(
                out,
                "While it watched, memcached needed {it:.2} times its usual CPU time per request."
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filling(hit_ratio: f64, least_memory_bytes: u64) -> SetupForecast {
        SetupForecast {
            hit_ratio,
            hit_ratio_range: [hit_ratio, 1.0],
            is_lower_bound: true,
            least_memory_bytes: Some(least_memory_bytes),
            is_filling: true,
        }
    }

    #[test]
    fn the_manual_shows_the_text_of_a_report() {
        let page = include_str!("../../../../docs/evaluating.md");
        let servers = vec!["a:11211".to_owned(), "b:11211".to_owned()];
        let flags = "-m 8 --replicas 1 --compress --client-hashing gomemcache --client-servers";
        let report = TrialReport {
            verdict: TrialVerdict::Gain,
            servers: 2,
            memory_bytes: 32 * MIB,
            reads: 146_000,
            share: 0.5,
            hit_ratio_today: 0.601,
            hit_ratio_today_range: [0.601; 2],
            with_replicas: filling(0.932, 7_000_000),
            without_replicas: filling(0.934, 3_500_000),
            clients_compress: false,
            incompressible_share: 0.0,
            flags: vec![flags.to_owned(), servers.join(",")],
            client_hashing: Some(DetectedHashing { name: "gomemcache", servers, share: 1.0 }),
            client_path: ClientPath::Proxy,
            records_share: 1.0,
            cpu_ratio: Some(1.64),
            unseen: [OTHER_HOURS, REBUILDING, OTHER_SERVERS, STILL_FILLING]
                .map(str::to_owned)
                .into(),
        };
        assert!(page.contains(&format!("{report}```")), "docs/evaluating.md must show:\n{report}");
    }
}
