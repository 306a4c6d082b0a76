//! Failures between two nodes whose heartbeats arrive. Heartbeats are small and use old
//! connections, so they pass where commands and new connections do not.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{NodeId, Time};

/// What fails on the way to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkTrouble {
    /// The forwarded commands of clients.
    Commands,
    /// Trials of a new connection.
    Connections,
    /// The commands of a `--proxy` that has reported to this node.
    Proxies,
}

/// The recent failures of this node.
#[derive(Debug, Default)]
pub(crate) struct Troubles {
    series: BTreeMap<(LinkTrouble, NodeId), Series>,
}

#[derive(Debug, Default)]
struct Series {
    /// The first failure that no outage of the node explains.
    first: Option<Time>,
    last: Time,
    /// How often the node has counted as down or cut off. After two outages the link counts
    /// as flapping, and is reported both during and between outages.
    outages: u32,
    is_out: bool,
}

impl Series {
    fn has_lasted(&self, time: Duration) -> bool {
        self.first.is_some_and(|first| self.last >= first + time)
    }
}

/// A series of failed commands ends after this time without one. A client that waits for each
/// timeout causes a failure every 1.5 s.
const COMMANDS_PAUSE: Duration = Duration::from_secs(6);

impl LinkTrouble {
    pub(crate) const ALL: [Self; 3] = [Self::Commands, Self::Connections, Self::Proxies];

    /// Shorter series are ignored, such as the commands on one connection that was reset.
    fn time_min(self) -> Duration {
        match self {
            Self::Commands | Self::Proxies => Duration::from_millis(200),
            Self::Connections => Duration::from_secs(2),
        }
    }
}

impl Troubles {
    pub fn note_failure(&mut self, trouble: LinkTrouble, to: NodeId, now: Time) {
        let series = self.series.entry((trouble, to)).or_default();
        (series.first, series.last) = (series.first.or(Some(now)), now);
    }

    pub fn note_connected(&mut self, to: NodeId) {
        self.series.remove(&(LinkTrouble::Connections, to));
    }

    /// Ends the series that have paused, and hides those that the state of their node explains.
    pub fn tick(&mut self, should_work: impl Fn(NodeId) -> bool, now: Time) {
        self.series.retain(|(trouble, to), series| {
            let is_out = !should_work(*to);
            series.outages += u32::from(is_out && !series.is_out);
            (series.is_out, series.first) = (is_out, series.first.filter(|_| !is_out));
            match trouble {
                LinkTrouble::Commands | LinkTrouble::Proxies => now < series.last + COMMANDS_PAUSE,
                LinkTrouble::Connections => !is_out,
            }
        });
    }

    /// The nodes with which this one has the trouble.
    pub fn lasting(&self, trouble: LinkTrouble) -> impl Iterator<Item = NodeId> {
        // A single failed command usually means a reset connection, which is replaced at once. If
        // new connections fail too, nothing replaces it, so that command is enough. Failed
        // connections to any node count, because the trial connections visit the nodes in turn and
        // may not have reached the command's node yet.
        let is_certain = trouble == LinkTrouble::Commands
            && self.series.iter().any(|((kind, _), series)| {
                *kind == LinkTrouble::Connections && series.has_lasted(kind.time_min())
            });
        let time_min = if is_certain { Duration::ZERO } else { trouble.time_min() };
        let series = self.series.iter().filter(move |((kind, _), series)| {
            let is_long = series.has_lasted(time_min);
            *kind == trouble && (is_long && !series.is_out || series.outages > 1)
        });
        series.map(|((_, to), _)| *to)
    }
}

#[cfg(test)]
mod tests {
    use super::LinkTrouble::{Commands, Connections};
    use super::*;

    #[test]
    fn only_a_series_counts_and_it_ends() {
        let (mut troubles, node, at) = (Troubles::default(), NodeId(7), Time::from_millis);
        let mut step = |failure: Option<LinkTrouble>, millis| {
            troubles.tick(|_| millis < 90_000, at(millis));
            failure.into_iter().for_each(|it| troubles.note_failure(it, node, at(millis)));
            [Commands, Connections].map(|trouble| troubles.lasting(trouble).count())
        };
        assert_eq!([step(Some(Commands), 0), step(Some(Commands), 10)], [[0, 0]; 2]);
        assert_eq!(step(Some(Commands), 6100), [0, 0], "it begins another series");
        assert_eq!([step(Some(Commands), 6500), step(None, 12_000)], [[1, 0]; 2]);
        assert_eq!(step(Some(Connections), 12_500), [0, 0]);
        assert_eq!([step(Some(Connections), 14_500), step(None, 60_000)], [[0, 1]; 2]);
        assert_eq!(step(None, 90_000), [0, 0], "the node is down");
    }

    #[test]
    fn one_failed_command_counts_while_new_connections_fail() {
        let (mut troubles, at) = (Troubles::default(), Time::from_secs);
        troubles.note_failure(Connections, NodeId(6), at(1));
        troubles.note_failure(Commands, NodeId(7), at(2));
        assert_eq!(troubles.lasting(Commands).count(), 0);
        troubles.note_failure(Connections, NodeId(6), at(3));
        assert_eq!(Vec::from_iter(troubles.lasting(Commands)), [NodeId(7)]);
    }

    #[test]
    fn a_link_that_flaps_has_a_trouble_in_and_between_its_outages() {
        let (mut troubles, at) = (Troubles::default(), Time::from_secs);
        let counts = [0, 3].map(|second| {
            troubles.note_failure(Commands, NodeId(7), at(second));
            troubles.tick(|_| false, at(second + 1));
            let during = troubles.lasting(Commands).count();
            troubles.tick(|_| true, at(second + 2));
            [during, troubles.lasting(Commands).count()]
        });
        assert_eq!(counts, [[0, 0], [1, 1]]);
    }
}
