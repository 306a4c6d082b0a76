//! Decides whether the saved records of a memory file belong to a node like this one. Those of
//! another one prevent the start, because loading the file would destroy them.

use ringcache_cluster::Claim;
use ringcache_engine::{Engine, HashSeed};

use super::SavedStop;
use super::saved_state;

/// Why this node must not load saved records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OtherOwner {
    /// A node without `--cluster` has found a claim.
    #[error(
        "its records belong to cluster {0:016x}, but this node has no --cluster: add that flag"
    )]
    Cluster(u64),
    /// A node of a cluster has found records without a claim.
    #[error(
        "its records belong to a node outside a cluster: start that node without --cluster, and \
         copy them with `ringcache-bridge migrate`"
    )]
    SingleNode,
    /// The secret decides the slots of keys.
    #[error(
        "its records were saved with another --replication-secret, perhaps in another cluster: \
         start with that secret"
    )]
    Secret,
}

/// Returns the claim in the contents of a metadata file. `cluster_seed` is the hash seed of this
/// node if it has a cluster. Damaged metadata belongs to nobody.
pub(super) fn check(
    saved: &SavedStop<'_>,
    cluster_seed: Option<HashSeed>,
) -> Result<Option<Claim>, OtherOwner> {
    let (claim, metadata) = (saved.claim, saved.engine);
    let Some(own_seed) = cluster_seed else {
        return claim.map_or(Ok(None), |claim| Err(OtherOwner::Cluster(claim.cluster.0)));
    };
    match (claim, Engine::seed_in(metadata)) {
        (Some(_), Some(seed)) if seed != own_seed => Err(OtherOwner::Secret),
        (None, Some(_)) => Err(OtherOwner::SingleNode),
        (None, None) if metadata.starts_with(saved_state::FIRST_METADATA) => {
            Err(OtherOwner::SingleNode)
        }
        _ => Ok(claim),
    }
}
