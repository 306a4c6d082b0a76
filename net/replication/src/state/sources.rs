//! The nodes that this one follows, as operators see them: whether each is connected, why not, and
//! since when.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::roles::SourceState;

/// The connection to a node that this one follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceConnection {
    /// New writes arrive at once.
    Up,
    /// A full copy is in progress.
    Copying,
    /// At least one link is down.
    Down,
}

/// A node that this one follows.
#[derive(Clone, Debug)]
pub struct Source {
    /// The state of its links.
    pub state: SourceState,
    /// The connection to it.
    pub connection: SourceConnection,
    /// When `connection` last changed.
    pub since: Instant,
    /// The time since which this node may be missing writes of the source. `None` while it is up.
    pub lags_since: Option<Instant>,
}

impl Source {
    /// How long this node may have been missing writes of the source.
    pub fn lag(&self) -> Duration {
        self.lags_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// All nodes that this one follows.
#[derive(Default)]
pub struct Sources(Mutex<Vec<Source>>);

impl Sources {
    /// Replaces the states of all nodes. `is_copying` tells whether a full copy from an address is
    /// in progress.
    pub fn update(&self, states: Vec<SourceState>, is_copying: impl Fn(&str) -> bool) {
        let (now, mut sources) = (Instant::now(), self.lock());
        let update = |state: SourceState| {
            let before = sources.iter().find(|source| source.state.address == state.address);
            let connection = if !state.is_connected {
                SourceConnection::Down
            } else if is_copying(&state.address) {
                SourceConnection::Copying
            } else {
                SourceConnection::Up
            };
            let since = before
                .filter(|before| before.connection == connection)
                .map_or(now, |before| before.since);
            let lags_since = before.and_then(|before| before.lags_since).or(Some(now));
            Source {
                state,
                connection,
                since,
                lags_since: lags_since.filter(|_| connection != SourceConnection::Up),
            }
        };
        let updated = states.into_iter().map(update).collect();
        *sources = updated;
    }

    /// Returns a copy of the current states.
    pub fn all(&self) -> Vec<Source> {
        self.lock().clone()
    }

    /// The largest [`Source::lag`] of all sources.
    pub fn lag(&self) -> Duration {
        self.lock().iter().map(Source::lag).max().unwrap_or_default()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Source>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::{SourceConnection, SourceState, Sources};

    #[test]
    fn a_lag_lasts_until_the_copy_is_complete() {
        let sources = Sources::default();
        let mut seen = Vec::new();
        for (is_connected, is_copying) in
            [(false, false), (true, true), (true, false), (false, false)]
        {
            let state = SourceState { address: "a:1".to_owned(), is_connected, failure: None };
            sources.update(vec![state], |_| is_copying);
            let source = sources.all().remove(0);
            seen.push((source.connection, source.lags_since));
        }
        let [first, copying, up, down] = seen[..] else { panic!("four updates") };
        assert_eq!(
            (first.0, copying.0, up.0, down.0),
            (
                SourceConnection::Down,
                SourceConnection::Copying,
                SourceConnection::Up,
                SourceConnection::Down
            )
        );
        assert!(first.1.is_some() && first.1 == copying.1 && up.1.is_none() && down.1 > first.1);
    }
}
