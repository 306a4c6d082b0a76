//! The requests of a load, independent of time: operations, keys, values and protocol.

use std::sync::Arc;

use crate::keys::Distribution;
use crate::mix::{Mix, Operation};
use crate::protocol::Protocol;
use crate::values::Sizes;

/// Everything about the requests that does not depend on time.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Shares of the operations.
    pub mix: Mix,
    /// Keys per get.
    pub multiget: u32,
    /// Lengths of the values.
    pub sizes: Sizes,
    /// Number of different keys.
    pub keys: u32,
    /// The distribution of the keys; ignored if there is a trace.
    pub distribution: Distribution,
    /// Key numbers in the order of their requests, which are repeated.
    pub trace: Option<Arc<[u32]>>,
    /// Runs with different seeds draw different keys.
    pub seed: u64,
    /// The protocol of the requests.
    pub protocol: Protocol,
    /// Derive values from key and version, so that a wrong byte in a reply is detected.
    pub verify: bool,
}

impl Default for Workload {
    /// Gets of 100,000 keys with values of 100 bytes.
    fn default() -> Workload {
        Workload {
            mix: Mix::only(Operation::Get),
            multiget: 1,
            sizes: Sizes::fixed(100),
            keys: 100_000,
            distribution: Distribution::Uniform,
            trace: None,
            seed: 0,
            protocol: Protocol::Text,
            verify: false,
        }
    }
}

impl Workload {
    /// Number of sets that store all keys and counters of the mix.
    pub fn preloads(&self) -> u64 {
        let kinds = u64::from(self.has_values()) + u64::from(self.has_counters());
        u64::from(self.keys) * kinds
    }

    /// Whether any operation works on values.
    pub fn has_values(&self) -> bool {
        self.mix.has(|choice| !choice.operation.counts())
    }

    /// Whether any operation works on counters.
    pub fn has_counters(&self) -> bool {
        self.mix.has(|choice| choice.operation.counts())
    }
}
