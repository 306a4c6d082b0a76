//! Finds the events of replication and of moves in a node's log.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ringcache_test_support::server::Server;

/// A node's log.
pub struct NodeLog(String);

/// Slots that a node has received from another one with their records.
#[derive(Clone, Debug, PartialEq)]
pub struct ReceivedSlots {
    /// The slots.
    pub slots: RangeInclusive<u16>,
    /// Size of the records.
    pub bytes: u64,
    /// Duration of the hand-over in seconds.
    pub seconds: f64,
    /// When it ended, in seconds since midnight (UTC).
    pub ended: f64,
}

impl NodeLog {
    /// The log of all processes of a node so far.
    pub fn of(node: &Server) -> NodeLog {
        NodeLog(node.log())
    }

    /// Full copies that the node has started to send, by cause.
    pub fn full_copies(&self) -> BTreeMap<String, u64> {
        let mut causes = BTreeMap::new();
        for line in self.0.lines().filter(|line| line.contains("starting a full copy")) {
            let cause = line.split('"').nth(1).unwrap_or("unknown");
            *causes.entry(cause.to_string()).or_default() += 1;
        }
        causes
    }

    /// Links to replicas that were resumed.
    pub fn resumes(&self) -> u64 {
        self.0.lines().filter(|line| line.contains("replica connected: After")).count() as u64
    }

    /// The number of nodes that are down in each topology of the cluster that the node has learned,
    /// by epoch.
    pub fn nodes_down(&self) -> BTreeMap<u64, u64> {
        let changes = self.0.lines().filter(|line| line.contains("the topology has changed"));
        let parsed = changes.filter_map(|line| {
            let down = field::<u64>(line, "nodes")?.saturating_sub(field(line, "up")?);
            Some((field(line, "epoch")?, down))
        });
        parsed.collect()
    }

    /// Slots that the node has received.
    pub fn received_slots(&self) -> Vec<ReceivedSlots> {
        let received = self.0.lines().filter(|line| line.contains("slots received"));
        let parsed = received.filter_map(|line| {
            Some(ReceivedSlots {
                slots: field(line, "first")?..=field(line, "last")?,
                bytes: field(line, "bytes")?,
                seconds: field(line, "seconds")?,
                ended: time_of_day(line)?,
            })
        });
        parsed.collect()
    }

    /// Attempts to receive slots that had to be restarted, by cause.
    pub fn failed_move_attempts(&self) -> BTreeMap<String, u64> {
        let mut causes = BTreeMap::new();
        for line in self.0.lines() {
            if let Some((_, cause)) = line.split_once("cannot receive slots yet: ") {
                *causes.entry(cause.to_string()).or_default() += 1;
            }
        }
        causes
    }
}

/// The value of the field `name=value` in a log line.
fn field<T: FromStr>(line: &str, name: &str) -> Option<T> {
    line.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

/// The time at the beginning of a line, `2026-12-31T23:59:59.123456Z`, in seconds since midnight.
fn time_of_day(line: &str) -> Option<f64> {
    let (time, _) = line.split_once('T')?.1.split_once('Z')?;
    time.split(':').try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_found_in_the_log() {
        let log = NodeLog(
            "INFO replica connected: Copy(New) shard=0\nINFO starting a full copy cause=\"new\"\n\
             INFO replica connected: After(Version(7)) shard=1\n\
             INFO starting a full copy cause=\"new\"\n"
                .to_string(),
        );
        assert_eq!((log.full_copies()["new"], log.resumes()), (2, 1));
        let log = NodeLog(
            "INFO the topology has changed epoch=3 cluster=00ff nodes=6 up=5 groups=3\n"
                .to_string(),
        );
        assert_eq!(log.nodes_down(), BTreeMap::from([(3, 1)]));
        let log = NodeLog(
            "2026-12-31T01:02:03.500000Z  INFO moves: slots received \
             first=7 last=9 bytes=80 seconds=0.25\n\
             2026-12-31T01:02:04.500000Z  INFO moves: cannot receive slots yet: too slow\n"
                .to_string(),
        );
        let expected = ReceivedSlots { slots: 7..=9, bytes: 80, seconds: 0.25, ended: 3723.5 };
        assert_eq!(log.received_slots(), [expected]);
        assert_eq!(log.failed_move_attempts(), BTreeMap::from([("too slow".to_string(), 1)]));
    }
}
