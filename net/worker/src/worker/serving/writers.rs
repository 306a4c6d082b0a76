//! Lets the clients that store much wait while compression is behind: here, on a replica, or on a
//! node to which this worker forwards.
//!
//! Such a time is divided into rounds. A client that has stored its allowance waits for the next
//! round, or until compression has caught up. So no wait is longer than a round.

use std::time::Duration;

use ringcache_protocol::context::SessionRoom;

/// Clients commonly time out after 100 ms to 1 s.
const ROUND: Duration = Duration::from_millis(50);
/// The writers of a round share these bytes, which take a few milliseconds to compress.
const ROUND_BYTES: usize = 256 * 1024;
const ALLOWANCE_MAX: usize = 64 * 1024;

/// The rounds of one worker.
#[derive(Default)]
pub struct WritePace {
    round: u32,
    /// `None` while nobody has to wait.
    began: Option<Duration>,
    /// The clients that have stored in this round, and in the previous one.
    writers: [usize; 2],
}

/// What a client may still store.
#[derive(Clone, Copy, Default)]
pub struct WriteAllowance {
    round: u32,
    bytes: u32,
    is_waiting: bool,
}

impl WritePace {
    /// Returns whether a round has ended.
    #[inline]
    pub fn begin_turn(&mut self, is_behind: bool, now: Duration) -> bool {
        let has_ended = self.began.take_if(|began| !is_behind || now >= *began + ROUND).is_some();
        if is_behind && self.began.is_none() {
            (self.round, self.began) = (self.round.wrapping_add(1), Some(now));
            self.writers = [0, self.writers[0]];
        }
        has_ended
    }

    #[inline]
    pub fn is_limiting(&self) -> bool {
        self.began.is_some()
    }

    /// The bytes that a client may store now.
    #[inline]
    pub fn grant(&self, client: WriteAllowance) -> usize {
        match self.began {
            None => usize::MAX,
            Some(_) if client.round == self.round => client.bytes as usize,
            Some(_) => {
                (ROUND_BYTES / self.writers[1].max(self.writers[0] + 1)).clamp(1, ALLOWANCE_MAX)
            }
        }
    }

    /// Notes what a session has left of its grant.
    #[inline]
    pub fn settle(&mut self, client: &mut WriteAllowance, room: &SessionRoom) {
        let is_new = client.round != self.round;
        if self.is_limiting() && (!is_new || room.store_bytes < self.grant(*client)) {
            self.writers[0] += usize::from(is_new);
            let (bytes, is_waiting) = (room.store_bytes as u32, room.delays_store);
            *client = WriteAllowance { round: self.round, bytes, is_waiting };
        }
    }

    /// Whether a client waits for the end of this round.
    #[inline]
    pub fn delays(&self, client: WriteAllowance) -> bool {
        self.is_limiting() && client.round == self.round && client.is_waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of these bytes the client may store.
    fn store(pace: &mut WritePace, client: &mut WriteAllowance, bytes: usize) -> usize {
        let granted = pace.grant(*client);
        let (store_bytes, delays_store) = (granted.saturating_sub(bytes), bytes > granted);
        pace.settle(client, &SessionRoom { store_bytes, delays_store, ..SessionRoom::default() });
        bytes.min(granted)
    }

    #[test]
    fn only_a_heavy_writer_waits_and_for_one_round() {
        let (mut pace, now) = (WritePace::default(), Duration::ZERO);
        let [mut heavy, mut light] = [WriteAllowance::default(); 2];
        assert_eq!(store(&mut pace, &mut heavy, 1 << 30), 1 << 30);
        for round in 0..3 {
            assert_eq!(pace.begin_turn(true, now + round * ROUND), round > 0);
            assert!(!pace.delays(heavy));
            assert_eq!(store(&mut pace, &mut heavy, 1 << 30), ALLOWANCE_MAX);
            assert!(!pace.begin_turn(true, now + round * ROUND + ROUND / 2));
            assert_eq!(
                [&mut heavy, &mut light].map(|it| store(&mut pace, it, 30_000)),
                [0, 30_000]
            );
            assert_eq!([heavy, light].map(|it| pace.delays(it)), [true, false]);
        }
        assert!(pace.begin_turn(false, now + 2 * ROUND) && !pace.delays(heavy));
    }

    #[test]
    fn many_writers_share_a_round_and_readers_take_nothing() {
        let (mut pace, now) = (WritePace::default(), Duration::ZERO);
        let mut clients = [[WriteAllowance::default(); 2]; 128];
        let stored = [now, now + ROUND].map(|at| {
            pace.begin_turn(true, at);
            let both = |[reader, writer]: &mut [_; 2]| {
                store(&mut pace, reader, 0) + store(&mut pace, writer, 1 << 20)
            };
            clients.iter_mut().map(both).sum::<usize>()
        });
        assert!(stored[0] < 5 * ROUND_BYTES && stored[1] == ROUND_BYTES, "{stored:?}");
    }
}
