//! The followers whose copies cannot end, because the writes alone are faster than their links.
//! Such a link is closed again and again, so its own counters would not show that.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use crate::counters::LinkRates;
use crate::state::lock;

/// How long a measurement is shown.
const SHOWN_TIME: Duration = Duration::from_secs(6);

/// The last measurement by follower and shard, with its time.
#[derive(Default)]
pub struct SlowLinks(Mutex<BTreeMap<(u128, u16), (LinkRates, Duration)>>);

impl SlowLinks {
    pub(crate) fn note(&self, link: (u128, u16), rates: LinkRates, at: Duration) {
        let mut links = lock(&self.0);
        links.retain(|_, (_, measured)| at < *measured + SHOWN_TIME);
        links.insert(link, (rates, at));
    }

    /// The followers whose links are too slow, with the sums of their rates.
    pub fn all(&self, at: Duration) -> BTreeMap<u128, LinkRates> {
        let mut sums = BTreeMap::<u128, LinkRates>::new();
        for ((node, _), (rates, measured)) in lock(&self.0).iter() {
            if at < *measured + SHOWN_TIME {
                let sum = sums.entry(*node).or_default();
                (sum.writes, sum.link) = (sum.writes + rates.writes, sum.link + rates.link);
            }
        }
        sums.retain(|_, sum| sum.writes > sum.link);
        sums
    }
}
