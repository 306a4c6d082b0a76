//! Decides when to reconnect to the upstream, with exponential backoff.

use std::time::Duration;

use crate::limits::{WARM_PAUSE_MAX, WARM_PAUSE_MIN};

/// The state of one worker's connection.
#[derive(Clone, Copy, Debug)]
struct WorkerConnection {
    /// When to connect; `None` while connected.
    due: Option<Duration>,
    since: Duration,
    pause: Duration,
}

/// The connections of all workers. All times must come from the same clock.
pub struct Redials {
    connections: Vec<WorkerConnection>,
}

impl Redials {
    /// Creates the state for `workers` workers, all of which need a connection at once.
    pub fn new(workers: u16) -> Self {
        let connection = WorkerConnection {
            due: Some(Duration::ZERO),
            since: Duration::ZERO,
            pause: WARM_PAUSE_MIN,
        };
        Self { connections: vec![connection; usize::from(workers)] }
    }

    /// Returns the worker that must be connected next, and when.
    pub fn next(&self) -> Option<(u16, Duration)> {
        let due = (0..)
            .zip(&self.connections)
            .filter_map(|(worker, connection)| Some((worker, connection.due?)));
        due.min_by_key(|(_, due)| *due)
    }

    /// Ends the backoff, because other servers are wanted.
    pub fn restart(&mut self) {
        for connection in &mut self.connections {
            connection.due = connection.due.map(|_| Duration::ZERO);
            connection.pause = WARM_PAUSE_MIN;
        }
    }

    /// Records that the worker has a connection.
    pub fn connected(&mut self, worker: u16, at: Duration) {
        let connection = &mut self.connections[usize::from(worker)];
        (connection.due, connection.since) = (None, at);
    }

    /// Records that connecting has failed.
    pub fn failed(&mut self, worker: u16, at: Duration) {
        let connection = &mut self.connections[usize::from(worker)];
        connection.due = Some(at + connection.pause);
        connection.pause = (2 * connection.pause).min(WARM_PAUSE_MAX);
    }

    /// Records that the worker has lost its connection. The backoff restarts if the connection
    /// lasted for at least [`WARM_PAUSE_MAX`].
    pub fn lost(&mut self, worker: u16, at: Duration) {
        let connection = &mut self.connections[usize::from(worker)];
        if at.saturating_sub(connection.since) >= WARM_PAUSE_MAX {
            connection.pause = WARM_PAUSE_MIN;
        }
        self.failed(worker, at);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Redials;
    use crate::limits::{WARM_PAUSE_MAX, WARM_PAUSE_MIN};

    #[test]
    fn pauses_double_until_a_connection_lasts() {
        let mut redials = Redials::new(2);
        assert_eq!(redials.next(), Some((0, Duration::ZERO)));
        redials.connected(0, Duration::ZERO);
        assert_eq!(redials.next(), Some((1, Duration::ZERO)));
        let mut at = Duration::ZERO;
        let mut pauses = Vec::new();
        for _ in 0..12 {
            redials.failed(1, at);
            let (worker, due) = redials.next().expect("one is not connected");
            assert_eq!(worker, 1);
            pauses.push(due - at);
            at = due;
        }
        assert!(pauses[0] == WARM_PAUSE_MIN && pauses.is_sorted() && pauses[11] == WARM_PAUSE_MAX);
        redials.connected(1, at);
        redials.lost(1, at);
        assert_eq!(redials.next(), Some((1, at + WARM_PAUSE_MAX)), "it did not last");
        redials.connected(1, at);
        redials.lost(1, at + WARM_PAUSE_MAX);
        assert_eq!(redials.next(), Some((1, at + WARM_PAUSE_MAX + WARM_PAUSE_MIN)));
    }
}
