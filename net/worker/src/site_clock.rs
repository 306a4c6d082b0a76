//! Keeps the versions of a node near the time of its site.
//!
//! Versions never go back, and replicas inherit them. So one write with a clock that is two hours
//! ahead would let this site win against all others for two hours.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use ringcache_uring::sys;

use crate::clock::SystemTime;

/// A clock that is further ahead of its site is wrong. Heartbeats are a few seconds old at most.
const AHEAD_MILLIS_MAX: u64 = 10_000;

/// The median of the clocks of a site.
#[derive(Default)]
pub struct SiteClock {
    /// Its difference from the monotonic clock, in milliseconds. Zero while it is unknown.
    offset: AtomicI64,
    is_overruling: AtomicBool,
}

impl SiteClock {
    /// Notes the site's Unix time at the moment `own`.
    pub fn set(&self, unix_millis: u64, own: SystemTime) {
        self.offset.store(unix_millis.wrapping_sub(own.monotonic).cast_signed(), Ordering::Relaxed);
        let ahead = own.unix.saturating_sub(unix_millis);
        let is_wrong = ahead > AHEAD_MILLIS_MAX;
        if !self.is_overruling.swap(is_wrong, Ordering::Relaxed) && is_wrong {
            tracing::warn!(
                seconds = ahead / 1000,
                "this node's clock is ahead, so writes use the other nodes' time: run NTP"
            );
        }
    }

    /// The Unix time for new versions, if this node's clock shows `own`. Cost without a site: one
    /// load.
    pub fn limit(&self, own: u64) -> u64 {
        let offset = Some(self.offset.load(Ordering::Relaxed)).filter(|offset| *offset != 0);
        let site = offset.map(|offset| sys::monotonic_millis().saturating_add_signed(offset));
        site.filter(|site| own.saturating_sub(*site) > AHEAD_MILLIS_MAX).unwrap_or(own)
    }
}
