//! The pending fetches from the upstream. All sessions that want the same key share one fetch.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use ringcache_engine::KeyHash;

use super::FetchRequest;
use crate::limits::{WARM_FETCHES_MAX, WARM_WAITING_MAX};

/// A request of a session, and the worker to return it to.
pub type Waiting = (u16, Box<FetchRequest>);

/// A key that is being fetched.
pub struct Fetch {
    /// Hash of the key.
    pub hash: KeyHash,
    /// The key.
    pub key: Box<[u8]>,
    /// The sessions that wait for the key; empty once the fetch is overdue.
    pub waiting: Vec<Waiting>,
    since: Duration,
}

/// The result of [`Fetches::take`].
pub enum Taken {
    /// A new fetch: the upstream must be asked for the key.
    Begun,
    /// The request joined a pending fetch.
    Joined,
    /// The request does not wait: too many are pending, or this fetch is already overdue.
    Refused(Waiting),
}

/// Pending fetches in the order of their requests, in which the upstream also replies.
#[derive(Default)]
pub struct Fetches {
    queue: VecDeque<Fetch>,
    /// Number of fetches that were finished. A fetch's sequence number minus this is its index in
    /// `queue`.
    before: u64,
    numbers: HashMap<KeyHash, u64>,
    /// Number of overdue fetches, all at the front of the queue.
    late: usize,
    waiting: usize,
}

impl Fetches {
    /// Adds a request: starts a new fetch or joins the pending one for the same key.
    pub fn take(&mut self, waiting: Waiting, at: Duration) -> Taken {
        let (hash, key) = (waiting.1.hash, &waiting.1.key);
        if self.waiting >= WARM_WAITING_MAX {
            return Taken::Refused(waiting);
        }
        if let Some(number) = self.numbers.get(&hash) {
            let place = (number - self.before) as usize;
            let fetch = &mut self.queue[place];
            if place < self.late || fetch.key != *key {
                return Taken::Refused(waiting);
            }
            fetch.waiting.push(waiting);
            self.waiting += 1;
            return Taken::Joined;
        }
        if self.queue.len() >= WARM_FETCHES_MAX {
            return Taken::Refused(waiting);
        }
        self.numbers.insert(hash, self.before + self.queue.len() as u64);
        let key = key.clone();
        self.queue.push_back(Fetch { hash, key, waiting: vec![waiting], since: at });
        self.waiting += 1;
        Taken::Begun
    }

    /// Returns the oldest fetch, which the upstream answers next.
    pub fn front(&self) -> Option<&Fetch> {
        self.queue.front()
    }

    /// Returns the newest fetch.
    pub fn back(&self) -> Option<&Fetch> {
        self.queue.back()
    }

    /// Removes the oldest fetch, after its reply or when the connection is lost.
    pub fn finish(&mut self) -> Option<Fetch> {
        let fetch = self.queue.pop_front()?;
        self.before += 1;
        self.late = self.late.saturating_sub(1);
        self.numbers.remove(&fetch.hash);
        self.waiting -= fetch.waiting.len();
        Some(fetch)
    }

    /// Returns the waiting sessions of the oldest fetch that has exceeded `timeout`. The fetch
    /// itself remains pending: its reply may still arrive and serve later requests.
    pub fn release_late(&mut self, at: Duration, timeout: Duration) -> Option<Vec<Waiting>> {
        let fetch = self
            .queue
            .get_mut(self.late)
            .filter(|fetch| at.saturating_sub(fetch.since) >= timeout)?;
        self.late += 1;
        self.waiting -= fetch.waiting.len();
        Some(std::mem::take(&mut fetch.waiting))
    }

    /// Returns the time until the next fetch exceeds `timeout`.
    pub fn next_timeout(&self, at: Duration, timeout: Duration) -> Option<Duration> {
        let fetch = self.queue.get(self.late)?;
        Some((fetch.since + timeout).saturating_sub(at))
    }

    /// Returns how long the oldest reply has been pending if it is overdue.
    pub fn silent_for(&self, at: Duration) -> Option<Duration> {
        (self.late > 0).then(|| at.saturating_sub(self.queue[0].since))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringcache_engine::KeyHash;
    use ringcache_protocol::node_control::SessionId;

    use super::{Fetches, Taken, Waiting};
    use crate::limits::WARM_FETCHES_MAX;
    use crate::upstream::FetchRequest;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn millis(at: u64) -> Duration {
        Duration::from_millis(at)
    }

    fn request(key: &str, number: u32) -> Waiting {
        let session_id = SessionId(u64::from(number));
        (
            0,
            FetchRequest::new(
                session_id,
                number,
                KeyHash::of(key.as_bytes()),
                key.as_bytes(),
                None,
            ),
        )
    }

    fn numbers(waiting: &[Waiting]) -> Vec<u32> {
        waiting.iter().map(|(_, request)| request.number).collect()
    }

    #[test]
    fn all_sessions_share_one_fetch_of_a_key() {
        let mut fetches = Fetches::default();
        assert!(matches!(fetches.take(request("a", 1), millis(0)), Taken::Begun));
        assert!(matches!(fetches.take(request("b", 2), millis(1)), Taken::Begun));
        assert!(matches!(fetches.take(request("a", 3), millis(2)), Taken::Joined));
        let first = fetches.finish().expect("two are pending");
        assert_eq!((&*first.key, numbers(&first.waiting)), (&b"a"[..], vec![1, 3]));
        assert!(
            matches!(fetches.take(request("b", 4), millis(3)), Taken::Joined),
            "its index has changed"
        );
        assert!(
            matches!(fetches.take(request("a", 5), millis(3)), Taken::Begun),
            "it is fetched again"
        );
        assert_eq!(numbers(&fetches.finish().expect("two").waiting), [2, 4]);
        assert_eq!(numbers(&fetches.finish().expect("one").waiting), [5]);
        assert!(fetches.finish().is_none() && fetches.waiting == 0);
    }

    #[test]
    fn all_sessions_of_a_fetch_share_its_timeout() {
        let mut fetches = Fetches::default();
        assert!(matches!(fetches.take(request("a", 1), millis(0)), Taken::Begun));
        assert!(matches!(fetches.take(request("b", 2), millis(50)), Taken::Begun));
        assert!(matches!(fetches.take(request("a", 3), millis(99)), Taken::Joined));
        assert!(fetches.release_late(millis(99), TIMEOUT).is_none());
        assert_eq!(fetches.next_timeout(millis(99), TIMEOUT), Some(millis(1)));
        let late = fetches.release_late(millis(100), TIMEOUT).expect("one fetch is overdue");
        assert_eq!(numbers(&late), [1, 3]);
        assert!(fetches.release_late(millis(100), TIMEOUT).is_none(), "the other one is not");
        assert!(
            matches!(fetches.take(request("a", 4), millis(101)), Taken::Refused(_)),
            "it is already late"
        );
        assert_eq!(fetches.silent_for(millis(120)), Some(millis(120)));
        assert!(fetches.finish().expect("its reply came after all").waiting.is_empty());
        assert_eq!(fetches.silent_for(millis(120)), None);
        assert_eq!(numbers(&fetches.release_late(millis(150), TIMEOUT).expect("the other")), [2]);
    }

    #[test]
    fn the_number_of_fetches_is_limited() {
        let mut fetches = Fetches::default();
        for number in 0..WARM_FETCHES_MAX as u32 {
            assert!(matches!(
                fetches.take(request(&number.to_string(), number), millis(0)),
                Taken::Begun
            ));
        }
        assert!(matches!(fetches.take(request("one more", 0), millis(0)), Taken::Refused(_)));
        assert!(matches!(fetches.take(request("7", 0), millis(0)), Taken::Joined));
    }
}
