//! The links of all shards that don't keep up with the writes. If the writes alone are faster, a
//! link is closed again and again, so its own counters would not show that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::counters::LinkRates;

/// How long a measurement is shown.
const SHOWN_TIME: Duration = Duration::from_secs(6);

/// How long copies wait for a link that lags and makes no progress.
const LAG_TIME: Duration = Duration::from_secs(1);

/// The last reports by follower and shard, with their times.
#[derive(Default)]
pub struct SlowLinks {
    rates: Mutex<BTreeMap<(u128, u16), (LinkRates, Duration)>>,
    lags: Mutex<BTreeMap<(u128, u16), Duration>>,
    /// Whether `lags` has entries. It saves the lock.
    has_lags: AtomicBool,
}

impl SlowLinks {
    pub(crate) fn note_lag(&self, link: (u128, u16), lags: bool, at: Duration) {
        let mut links = self.lags.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|other, noted| *other != link && at < *noted + LAG_TIME);
        links.extend(lags.then_some((link, at)));
        self.has_lags.store(!links.is_empty(), Ordering::Relaxed);
    }

    pub(crate) fn has_lag(&self, follower: u128, at: Duration) -> bool {
        self.has_lags.load(Ordering::Relaxed)
            && self
                .lags
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .range((follower, 0)..=(follower, u16::MAX))
                .any(|(_, noted)| at < *noted + LAG_TIME)
    }

    pub(crate) fn note(&self, link: (u128, u16), rates: LinkRates, at: Duration) {
        let mut links = self.rates.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|_, (_, measured)| at < *measured + SHOWN_TIME);
        links.insert(link, (rates, at));
    }

    /// The followers whose links are too slow, with the sums of their rates.
    pub fn all(&self, at: Duration) -> BTreeMap<u128, LinkRates> {
        let mut sums = BTreeMap::<u128, LinkRates>::new();
        for ((node, _), (rates, measured)) in
            self.rates.lock().unwrap_or_else(PoisonError::into_inner).iter()
        {
            if at < *measured + SHOWN_TIME {
                let sum = sums.entry(*node).or_default();
                (sum.writes, sum.link) = (sum.writes + rates.writes, sum.link + rates.link);
            }
        }
        sums.retain(|_, sum| sum.writes > sum.link);
        sums
    }
}
