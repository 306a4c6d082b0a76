//! Notices that clients still skip a listed node that has returned.
//!
//! If the next node were restarted meanwhile, and the one after it, they would skip all servers and
//! lose their deletes. No group could notice that, because all commands would stay away alike.

use std::time::Duration;

use crate::ids::{NodeId, Time};

/// The longest wait for clients. By default, Dalli skips a server for 30 or 60 s.
const SKIP_MAX: Duration = Duration::from_secs(60);
/// If clients skip one of N servers, each other one forwards 1 / (N - 1) more. So this notices them
/// with up to ten servers. With more, a rolling restart takes longer than any client skips.
const RISE_MIN: f64 = 0.1;

/// Compares the commands that this node forwards with those before the last outage.
#[derive(Debug, Default)]
pub(super) struct SkipWatch {
    /// The node of each entry of the clients' list, if it is up.
    listed: Vec<Option<NodeId>>,
    /// When one of them has last left or returned.
    changed_at: Option<Time>,
    /// The forwarded commands for each executed one, outside of outages.
    usual_share: Option<f64>,
    is_skipped: bool,
}

impl SkipWatch {
    pub fn learn(&mut self, listed: Vec<Option<NodeId>>, now: Time) {
        if listed.len() == self.listed.len() && listed != self.listed {
            self.changed_at = Some(now);
        }
        self.listed = listed;
    }

    /// Takes the commands per second that this node forwards and executes.
    pub fn sample(&mut self, [forwarded, executed]: [u64; 2], now: Time) {
        let share = (executed > 0).then(|| forwarded as f64 / executed as f64);
        let is_away = self.listed.contains(&None);
        let is_recent = self.changed_at.is_some_and(|at| now < at + SKIP_MAX);
        // A node that has started during an outage has no earlier share to keep.
        if !is_away && (!is_recent || self.usual_share.is_none()) {
            self.usual_share = share;
        }
        let rise = share.zip(self.usual_share).map_or(0.0, |(share, usual)| share - usual);
        self.is_skipped = !is_away && rise > RISE_MIN;
    }

    pub fn is_skipped(&self) -> bool {
        self.is_skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which clients seem to skip a node that is away from 100 to 102.
    fn skipped(forwarded: impl Fn(u64) -> u64) -> Vec<u64> {
        let mut watch = SkipWatch::default();
        let is_skipped = |second: &u64| {
            let now = Duration::from_secs(*second);
            let other = match second {
                ..100 => Some(NodeId(2)),
                100..102 => None,
                _ => Some(NodeId(3)),
            };
            watch.learn(vec![Some(NodeId(1)), other], now);
            watch.sample([forwarded(*second), 100], now);
            watch.is_skipped()
        };
        (0..300).filter(is_skipped).collect()
    }

    #[test]
    fn clients_skip_a_node_until_the_forwarded_commands_are_as_before() {
        for usual in [0, 70] {
            let forwarded = |second| usual + if (100..130).contains(&second) { 50 } else { 0 };
            assert_eq!(skipped(forwarded), Vec::from_iter(102..130));
        }
    }

    #[test]
    fn clients_that_never_return_hold_a_restart_back_for_a_minute() {
        assert_eq!(skipped(|second| 50 * u64::from(second >= 100)), Vec::from_iter(102..162));
    }

    #[test]
    fn hops_without_an_outage_are_no_skipping() {
        assert_eq!(skipped(|second| 50 * u64::from(!(50..200).contains(&second))), [0; 0]);
    }
}
