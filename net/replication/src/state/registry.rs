//! The description of an open link, which all threads can read.

use std::sync::Arc;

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
    pub(super) fn add_to(&self, totals: &mut Totals) {
        match self {
            LinkInfo::Sender { counters, .. } => totals.add_sender(counters),
            LinkInfo::Receiver { counters, .. } => totals.add_receiver(counters),
            LinkInfo::Subscriber { .. } => {}
        }
    }
}
