//! The pending fetches from the upstream. All sessions that want the same key share one fetch.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use ringcache_engine::KeyHash;

use super::FetchRequest;
use crate::limits::{WARM_FETCHES_MAX, WARM_WAITING_MAX};

/// A request of a session, and the worker to return it to.
pub type FetchWaiter = (u16, Box<FetchRequest>);

/// A key that is being fetched.
pub struct Fetch {
    /// Hash of the key.
    pub hash: KeyHash,
    /// The key.
    pub key: Box<[u8]>,
    /// The sessions that wait for the key; empty once the fetch is overdue.
    pub waiting: Vec<FetchWaiter>,
    since: Duration,
}

/// The result of [`Fetches::add`].
pub enum FetchAdmission {
    /// A new fetch: the upstream must be asked for the key.
    Started,
    /// The request joined a pending fetch.
    Joined,
    /// The request does not wait: too many are pending, or this fetch is already overdue.
    Refused(FetchWaiter),
}

/// Pending fetches in the order of their requests, in which the upstream also replies.
#[derive(Default)]
pub struct Fetches {
    queue: VecDeque<Fetch>,
    /// Number of fetches that were finished. A fetch's sequence number minus this is its index in
    /// `queue`.
    finished: u64,
    numbers: HashMap<KeyHash, u64>,
    /// Number of overdue fetches, all at the front of the queue.
    overdue: usize,
    waiting: usize,
}

impl Fetches {
    /// Adds a request: starts a new fetch or joins the pending one for the same key.
    pub fn add(&mut self, waiting: FetchWaiter, at: Duration) -> FetchAdmission {
        let (hash, key) = (waiting.1.hash, &waiting.1.key);
        if self.waiting >= WARM_WAITING_MAX {
            return FetchAdmission::Refused(waiting);
        }
        if let Some(number) = self.numbers.get(&hash) {
            let index = (number - self.finished) as usize;
            let fetch = &mut self.queue[index];
            if index < self.overdue || fetch.key != *key {
                return FetchAdmission::Refused(waiting);
            }
            fetch.waiting.push(waiting);
            self.waiting += 1;
            return FetchAdmission::Joined;
        }
        if self.queue.len() >= WARM_FETCHES_MAX {
            return FetchAdmission::Refused(waiting);
        }
        self.numbers.insert(hash, self.finished + self.queue.len() as u64);
        let key = key.clone();
        self.queue.push_back(Fetch { hash, key, waiting: vec![waiting], since: at });
        self.waiting += 1;
        FetchAdmission::Started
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
        self.finished += 1;
        self.overdue = self.overdue.saturating_sub(1);
        self.numbers.remove(&fetch.hash);
        self.waiting -= fetch.waiting.len();
        Some(fetch)
    }

    /// Returns the waiting sessions of the oldest fetch that has exceeded `timeout`. The fetch
    /// itself remains pending: its reply may still arrive and serve later requests.
    pub fn release_overdue(&mut self, at: Duration, timeout: Duration) -> Option<Vec<FetchWaiter>> {
        let fetch = self
            .queue
            .get_mut(self.overdue)
            .filter(|fetch| at.saturating_sub(fetch.since) >= timeout)?;
        self.overdue += 1;
        self.waiting -= fetch.waiting.len();
        Some(std::mem::take(&mut fetch.waiting))
    }

    /// Returns the time until the next fetch exceeds `timeout`.
    pub fn next_timeout(&self, at: Duration, timeout: Duration) -> Option<Duration> {
        let fetch = self.queue.get(self.overdue)?;
        Some((fetch.since + timeout).saturating_sub(at))
    }

    /// Returns how long the oldest reply has been pending if it is overdue.
    pub fn overdue_for(&self, at: Duration) -> Option<Duration> {
        (self.overdue > 0).then(|| at.saturating_sub(self.queue[0].since))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ringcache_engine::KeyHash;
    use ringcache_protocol::node_control::SessionId;

    use super::{FetchAdmission, FetchWaiter, Fetches};
    use crate::limits::WARM_FETCHES_MAX;
    use crate::upstream::FetchRequest;

    const TIMEOUT: Duration = Duration::from_millis(100);

    fn millis(at: u64) -> Duration {
        Duration::from_millis(at)
    }

    fn request(key: &str, number: u32) -> FetchWaiter {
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

    fn numbers(waiting: &[FetchWaiter]) -> Vec<u32> {
        waiting.iter().map(|(_, request)| request.number).collect()
    }

    #[test]
    fn all_sessions_share_one_fetch_of_a_key() {
        let mut fetches = Fetches::default();
        assert!(matches!(fetches.add(request("a", 1), millis(0)), FetchAdmission::Started));
        assert!(matches!(fetches.add(request("b", 2), millis(1)), FetchAdmission::Started));
        assert!(matches!(fetches.add(request("a", 3), millis(2)), FetchAdmission::Joined));
        let first = fetches.finish().expect("two are pending");
        assert_eq!((&*first.key, numbers(&first.waiting)), (&b"a"[..], vec![1, 3]));
        assert!(
            matches!(fetches.add(request("b", 4), millis(3)), FetchAdmission::Joined),
            "its index has changed"
        );
        assert!(
            matches!(fetches.add(request("a", 5), millis(3)), FetchAdmission::Started),
            "it is fetched again"
        );
        assert_eq!(numbers(&fetches.finish().expect("two").waiting), [2, 4]);
        assert_eq!(numbers(&fetches.finish().expect("one").waiting), [5]);
        assert!(fetches.finish().is_none() && fetches.waiting == 0);
    }

    #[test]
    fn all_sessions_of_a_fetch_share_its_timeout() {
        let mut fetches = Fetches::default();
        assert!(matches!(fetches.add(request("a", 1), millis(0)), FetchAdmission::Started));
        assert!(matches!(fetches.add(request("b", 2), millis(50)), FetchAdmission::Started));
        assert!(matches!(fetches.add(request("a", 3), millis(99)), FetchAdmission::Joined));
        assert!(fetches.release_overdue(millis(99), TIMEOUT).is_none());
        assert_eq!(fetches.next_timeout(millis(99), TIMEOUT), Some(millis(1)));
        let overdue = fetches.release_overdue(millis(100), TIMEOUT).expect("one fetch is overdue");
        assert_eq!(numbers(&overdue), [1, 3]);
        assert!(fetches.release_overdue(millis(100), TIMEOUT).is_none(), "the other one is not");
        assert!(
            matches!(fetches.add(request("a", 4), millis(101)), FetchAdmission::Refused(_)),
            "it is already late"
        );
        assert_eq!(fetches.overdue_for(millis(120)), Some(millis(120)));
        assert!(fetches.finish().expect("its reply came after all").waiting.is_empty());
        assert_eq!(fetches.overdue_for(millis(120)), None);
        assert_eq!(
            numbers(&fetches.release_overdue(millis(150), TIMEOUT).expect("the other")),
            [2]
        );
    }

    #[test]
    fn the_number_of_fetches_is_limited() {
        let mut fetches = Fetches::default();
        for number in 0..WARM_FETCHES_MAX as u32 {
            assert!(matches!(
                fetches.add(request(&number.to_string(), number), millis(0)),
                FetchAdmission::Started
            ));
        }
        assert!(matches!(
            fetches.add(request("one more", 0), millis(0)),
            FetchAdmission::Refused(_)
        ));
        assert!(matches!(fetches.add(request("7", 0), millis(0)), FetchAdmission::Joined));
    }
}
