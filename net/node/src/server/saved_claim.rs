//! The claim that a node of a cluster saves with its records. It stands between the replication
//! state and the engine's metadata.
//!
//! ```text
//! "RINGBOOK", format u32 (768), version u32 (1), cluster u64, node u64, CRC32C of all that
//! ```
//!
//! Little-endian. It begins like engine metadata of an unknown format, so that a program without
//! claims never serves these records: their keys may have changed on other nodes.

use ringcache_cluster::{Claim, ClusterId, NodeId};
use ringcache_engine::checksum::crc32c;

const HEADER: &[u8] = b"RINGBOOK\0\x03\0\0\x01\0\0\0";
const CLAIM_BYTES: usize = HEADER.len() + 2 * 8 + 4;
/// The engine reports this as truncated metadata.
pub(super) const TRUNCATED: &[u8] = b"RINGBOOK";

/// Encodes the claim with its header and checksum.
pub(super) fn to_bytes(claim: Claim) -> Vec<u8> {
    let mut bytes = [HEADER, &claim.cluster.0.to_le_bytes(), &claim.node.0.to_le_bytes()].concat();
    bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
    bytes
}

/// Splits the bytes after the replication state into the claim, if they have one, and the engine's
/// metadata. The metadata after a damaged claim is withheld, so its records cannot be loaded.
pub(super) fn split(bytes: &[u8]) -> (Option<Claim>, &[u8]) {
    if !bytes.starts_with(HEADER) {
        return (None, bytes);
    }
    let intact = bytes.split_at_checked(CLAIM_BYTES).and_then(|(saved, metadata)| {
        let word = |at: usize| saved[at..].first_chunk().copied().map(u64::from_le_bytes);
        let (cluster, node) = (word(HEADER.len())?, word(HEADER.len() + 8)?);
        let claim = Claim { cluster: ClusterId(cluster), node: NodeId(node) };
        (to_bytes(claim) == saved).then_some((Some(claim), metadata))
    });
    intact.unwrap_or((None, TRUNCATED))
}

#[cfg(test)]
mod tests {
    use ringcache_engine::Engine;

    use super::*;

    /// The stored form of `CLAIM`. Later releases must read it.
    const FIXTURE: &[u8] = include_bytes!("saved_claim/version1.claim");
    const CLAIM: Claim =
        Claim { cluster: ClusterId(0x0102_0304_0506_0708), node: NodeId(0x1112_1314_1516_1718) };
    const METADATA: &[u8] = b"RINGBOOK\x04\0\0\0\x01\0\0\0";

    #[test]
    fn a_claim_keeps_its_bytes_and_is_optional() {
        assert_eq!(to_bytes(CLAIM), FIXTURE);
        assert_eq!(split(&[FIXTURE, METADATA].concat()), (Some(CLAIM), METADATA));
        assert_eq!(split(METADATA), (None, METADATA));
    }

    #[test]
    fn metadata_is_not_reached_without_its_claim() {
        let bytes = [FIXTURE, METADATA].concat();
        assert!(Engine::check_formats(&[], Some(&bytes)).is_err(), "older programs stop here");
        for bit in 0..8 * FIXTURE.len() {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let (claim, metadata) = split(&damaged);
            assert!(claim.is_none() && !metadata.starts_with(METADATA), "bit {bit}");
        }
        (0..FIXTURE.len()).for_each(|length| assert_eq!(split(&bytes[..length]).0, None));
    }
}
