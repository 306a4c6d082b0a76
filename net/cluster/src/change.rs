//! The difference between two topologies (docs/internals/large-clusters.md).
//!
//! It is a difference of their bytes, so it also carries the fields that a node does not know.

use std::collections::BTreeMap;

use crate::format::FormatRange;
use crate::ids::{ClusterId, Epoch};
use crate::topology::Topology;
use crate::topology::limits::topology_bytes_max;

/// Turns one committed topology into a newer one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopologyChange {
    pub(crate) cluster: ClusterId,
    /// The epoch of the topology to which it applies.
    pub base: Epoch,
    /// The epoch of the result.
    pub epoch: Epoch,
    /// The CRC-32C of the result. After a recovery, two topologies can have the same epoch.
    pub(crate) checksum: u32,
    pub(crate) steps: Vec<ChangeStep>,
}

/// Appends new bytes, and then a part of the base.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangeStep {
    pub new: Vec<u8>,
    pub from: u32,
    pub length: u32,
}

impl TopologyChange {
    /// Computes the change from `base` to `next`. It refers to the pieces that both have.
    pub(crate) fn between(base: &Topology, next: &Topology) -> Self {
        let ((old, old_cuts), (new, cuts)) = (base.encode_in_pieces(), next.encode_in_pieces());
        let places: BTreeMap<&[u8], usize> =
            old_cuts.windows(2).map(|ends| (&old[ends[0]..ends[1]], ends[0])).collect();
        let (mut steps, mut step) = (vec![], ChangeStep::default());
        for piece in cuts.windows(2).map(|ends| &new[ends[0]..ends[1]]) {
            if step.length > 0 {
                if old[(step.from + step.length) as usize..].starts_with(piece) {
                    step.length += piece.len() as u32;
                    continue;
                }
                steps.push(std::mem::take(&mut step));
            }
            match places.get(piece) {
                Some(from) => (step.from, step.length) = (*from as u32, piece.len() as u32),
                None => step.new.extend(piece),
            }
        }
        steps.push(step);
        let checksum = crc_fast::crc32_iscsi(&new);
        Self { cluster: next.cluster, base: base.epoch, epoch: next.epoch, checksum, steps }
    }

    /// Returns `None` if the change was made for another topology.
    pub(crate) fn apply(&self, base: &Topology) -> Option<Topology> {
        if base.epoch != self.base {
            return None;
        }
        let (old, mut new) = (base.encode(), vec![]);
        for step in &self.steps {
            new.extend(&step.new);
            new.extend(old.get(step.from as usize..)?.get(..step.length as usize)?);
            if new.len() > topology_bytes_max(FormatRange::KNOWN.newest) {
                return None;
            }
        }
        let is_intact = crc_fast::crc32_iscsi(&new) == self.checksum;
        is_intact.then(|| Topology::decode(&new, FormatRange::KNOWN).ok())?
    }

    /// The approximate length of its message, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.steps.iter().map(|step| step.new.len() + 12).sum()
    }
}
