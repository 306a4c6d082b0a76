//! The list of open links with their counters. Workers add and remove links, any thread may read
//! it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use super::lock;
use crate::counters::{ReceiverCounters, SenderCounters, Totals};

/// A link in the output of `ringctl status`.
#[derive(Clone)]
pub enum LinkInfo {
    /// This node sends to a replica or peer.
    Sender {
        /// ID of the other node.
        node: u128,
        /// Its address.
        address: String,
        /// The shard of this node.
        shard: u16,
        /// The counters of the link.
        counters: Arc<SenderCounters>,
    },
    /// This node sends to a program that is not a replica.
    Subscriber {
        /// Its address.
        address: String,
        /// The shard of this node.
        shard: u16,
        /// The counters of the link.
        counters: Arc<SenderCounters>,
    },
    /// This node receives from a primary or peer.
    Receiver {
        /// ID of the other node.
        node: u128,
        /// Its address.
        address: String,
        /// Its `--node-number`.
        number: u8,
        /// The shard of the other node.
        shard: u16,
        /// The number of shards of the other node.
        shards: u16,
        /// The counters of the link.
        counters: Arc<ReceiverCounters>,
    },
}

impl LinkInfo {
    fn add_to(&self, totals: &mut Totals) {
        match self {
            LinkInfo::Sender { counters, .. } => totals.add_sender(counters),
            LinkInfo::Receiver { counters, .. } => totals.add_receiver(counters),
            LinkInfo::Subscriber { .. } => {}
        }
    }
}

/// The open links of a node, and the totals of its closed ones.
#[derive(Default)]
pub struct LinkRegistry {
    /// The most followers that were connected when a link ended.
    followers_max: Mutex<usize>,
    /// Each link with its number. Readers clone the `Arc` and copy the list after they have
    /// released the lock. Otherwise a thread with a low priority could block workers.
    open: Mutex<Arc<Vec<(u64, LinkInfo)>>>,
    closed: Mutex<Totals>,
    /// Closed links whose workers still count their lag.
    failed: Mutex<Vec<Weak<SenderCounters>>>,
    last_number: AtomicU64,
}

fn count_followers(open: &[(u64, LinkInfo)]) -> usize {
    let nodes = open.iter().filter_map(|(_, link)| match link {
        LinkInfo::Sender { node, .. } => Some(node),
        _ => None,
    });
    nodes.collect::<BTreeSet<_>>().len()
}

impl LinkRegistry {
    /// Adds a link. Returns its number for [`LinkRegistry::remove`].
    pub fn add(&self, link: LinkInfo) -> u64 {
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        Arc::make_mut(&mut self.lock()).push((number, link));
        number
    }

    /// Removes a closed link and adds its counters to the totals.
    pub fn remove(&self, number: u64) {
        let mut open = self.lock();
        if let Some(index) = open.iter().position(|(other, _)| *other == number) {
            let mut most = lock(&self.followers_max);
            *most = count_followers(&open).max(*most);
            let (_, link) = Arc::make_mut(&mut open).remove(index);
            link.add_to(&mut lock(&self.closed));
        }
    }

    /// Includes a failed link in [`LinkRegistry::to_replicas`] until its counters are dropped.
    pub(crate) fn add_failed(&self, counters: &Arc<SenderCounters>) {
        let mut failed = lock(&self.failed);
        failed.retain(|other| other.strong_count() > 0);
        failed.push(Arc::downgrade(counters));
    }

    /// The counters that determine the lag of this node's replicas: those of open links, and of
    /// failed ones that nothing has replaced yet.
    pub fn to_replicas(&self) -> Vec<Arc<SenderCounters>> {
        let open = self.all().into_iter().filter_map(|link| match link {
            LinkInfo::Sender { counters, .. } => Some(counters),
            LinkInfo::Receiver { .. } | LinkInfo::Subscriber { .. } => None,
        });
        let failed = lock(&self.failed).clone();
        open.chain(failed.iter().filter_map(Weak::upgrade)).collect()
    }

    /// The totals of all links since the start.
    pub fn totals(&self) -> Totals {
        // Locks in the same order as `remove`, so that each link is counted exactly once.
        let open = self.lock();
        let mut totals = lock(&self.closed).clone();
        open.iter().for_each(|(_, link)| link.add_to(&mut totals));
        totals
    }

    /// The counters of the links on which this node receives from `source`, each with its shard.
    pub fn receivers(&self, source: u128) -> Vec<(u16, Arc<ReceiverCounters>)> {
        let open = Arc::clone(&self.lock());
        let of_source = open.iter().filter_map(|(_, link)| match link {
            LinkInfo::Receiver { node, shard, counters, .. } if *node == source => {
                Some((*shard, Arc::clone(counters)))
            }
            _ => None,
        });
        of_source.collect()
    }

    /// The number of replicas and peers that follow this node, and the most that have ever done so.
    pub fn followers(&self) -> (usize, usize) {
        let now = count_followers(&self.lock());
        (now, now.max(*lock(&self.followers_max)))
    }

    /// Returns a copy of the list of open links.
    pub fn all(&self) -> Vec<LinkInfo> {
        let open = Arc::clone(&self.lock());
        open.iter().map(|(_, link)| link.clone()).collect()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Arc<Vec<(u64, LinkInfo)>>> {
        lock(&self.open)
    }
}
