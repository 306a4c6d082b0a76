//! The contents of `FILE.meta`: the clock, the replication state, the claim, and the engine's part.

use ringcache_cluster::Claim;
use ringcache_worker::clock::Clock;

use crate::server::restart::StopTime;
use crate::server::saved_claim;
use crate::server::saved_state::{self, SavedState};

/// What a stop leaves next to the memory file.
pub(in crate::server) struct SavedStop<'b> {
    /// Empty in the first format.
    pub clock: &'b [u8],
    pub replication: SavedState,
    pub claim: Option<Claim>,
    pub engine: &'b [u8],
}

impl<'b> SavedStop<'b> {
    /// Accepts any bytes. Those that are no valid part are left to the engine, which refuses them.
    pub fn read(bytes: &'b [u8]) -> Self {
        let (clock, rest) = bytes.split_at(bytes.len() - Clock::new(None).resume(bytes).len());
        let (replication, rest) = saved_state::split(rest);
        let is_cut = !clock.is_empty()
            && clock.len() + rest.len() == bytes.len()
            && !rest.starts_with(saved_claim::TRUNCATED);
        let (claim, engine) =
            saved_claim::split(if is_cut { saved_claim::TRUNCATED } else { rest });
        Self { clock, replication, claim, engine }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        let claim = self.claim.map(saved_claim::to_bytes).unwrap_or_default();
        [self.clock, &saved_state::to_bytes(self.replication.clone()), &claim, self.engine].concat()
    }

    pub fn time(&self) -> Option<StopTime> {
        Clock::saved_at(self.clock).map(|at| StopTime { at, clock: self.clock.to_vec() })
    }
}
