//! Encodes, decodes and validates a topology, for voter files and messages between nodes.
//!
//! All numbers are little-endian. The first two bytes are the format, so that a later version can
//! change everything after them. The size is bounded: `largest_topology_fits` encodes the largest
//! one.

use std::collections::BTreeSet;

use super::{Reader, Writer};
use crate::encoding::DecodeError;
use crate::format::{self, FormatRange};
use crate::ids::{ClusterId, GroupId, NodeId, VoterId};
use crate::topology::limits::{
    EPOCH_MAX, PINS_MAX, SLOTS, VOTERS_MAX, entries_max, topology_bytes_max,
};
use crate::topology::{
    Balancing, ControlPlane, Group, Handover, Member, MoveReason, Placement, Settings, SlotMap,
    SlotPin, Topology, Transfer, VoterEntry, WithoutMajority,
};

/// A list of more than this number of ranges takes more bytes than one group id per slot.
fn ranges_max(format: u16) -> usize {
    usize::from(SLOTS) / if format < format::WIDE { 3 } else { 2 }
}

impl Topology {
    /// The bytes of this topology in its own format: usually about 1 KiB.
    pub fn encode(&self) -> Vec<u8> {
        self.write(None).bytes
    }

    /// The same bytes, and the positions between the pieces that can change on their own.
    pub(crate) fn encode_in_pieces(&self) -> (Vec<u8>, Vec<usize>) {
        let mut out = self.write(Some(vec![0]));
        out.cut();
        (out.bytes, out.cuts.unwrap_or_default())
    }

    fn write(&self, cuts: Option<Vec<usize>>) -> Writer {
        let mut out = Writer { bytes: Vec::with_capacity(1024), format: self.format, cuts };
        out.u16(self.format).u64(self.epoch).u64(self.cluster.0).u16(self.format);
        out.flag(self.control_plane == ControlPlane::Store);
        self.settings.encode(out.cut());
        self.placement.encode(out.cut());
        out.cut().u64(self.settings_term).u64(self.voters_term).u64(self.leader.0);
        out.list(&self.voters, |out, voter| {
            out.cut().u64(voter.id.0).address(&voter.address).fields(&voter.fields);
        });
        out.cut().list(&self.nodes, |out, node| {
            out.cut().u64(node.id.0).address(&node.address).u16(node.client_port);
            out.small(node.number).flag(node.is_witness);
            out.cut().flag(node.is_up).u64(node.term).cut().fields(&node.fields);
        });
        out.cut().list(&self.groups, |out, group| {
            out.cut().small(group.id.0).u64(group.primary.0).u64(group.term);
            out.list(&group.replicas, |out, node| {
                _ = out.u64(node.0).flag(group.in_sync.contains(node))
            });
        });
        out.cut().list(&self.handovers, |out, handover| handover.encode(out.cut()));
        self.slots.encode(out.cut());
        out.cut().fields(&self.fields);
        out
    }

    /// Reads a topology. Everything that other code relies on is checked, so untrusted input is
    /// safe.
    ///
    /// Errors: its format is not one of `formats`; it is truncated or invalid.
    pub fn decode(bytes: &[u8], formats: FormatRange) -> Result<Self, DecodeError> {
        let mut input = Reader::in_format(bytes, formats)?;
        if bytes.len() > topology_bytes_max(input.format) {
            return Err(DecodeError::Size);
        }
        let topology = Self {
            epoch: input.u64()?,
            cluster: ClusterId(input.u64()?),
            format: input.u16()?,
            control_plane: match input.flag()? {
                true => ControlPlane::Store,
                false => ControlPlane::Register,
            },
            settings: Settings::decode(&mut input)?,
            placement: Placement::decode(&mut input)?,
            settings_term: input.u64()?,
            voters_term: input.u64()?,
            leader: VoterId(input.u64()?),
            voters: input.list(VOTERS_MAX, |input| {
                let (id, address) = (VoterId(input.u64()?), input.address()?);
                Ok(VoterEntry { id, address, fields: input.fields()? })
            })?,
            nodes: input.list(input.entries_max(), Member::decode)?.into(),
            groups: input.list(input.entries_max(), Group::decode)?.into(),
            handovers: input.list(input.entries_max(), Handover::decode)?,
            slots: SlotMap::decode(&mut input)?,
            fields: input.fields()?,
        };
        input.end()?;
        if topology.format != input.format {
            return Err(DecodeError::Invalid("the topology names two formats"));
        }
        topology.check().map_err(DecodeError::Invalid).map(|()| topology)
    }

    /// Finds references to something that doesn't exist, and entries that exist twice.
    pub fn check(&self) -> Result<(), &'static str> {
        let members =
            || self.groups.iter().flat_map(|group| group.replicas.iter().chain([&group.primary]));
        let is_group = |id: GroupId| self.group(id).is_some();
        let has_groups = |handover: &Handover| match &handover.transfer {
            Transfer::Slots { range, source, target, .. } => {
                is_group(*target) && self.slots.within(*range).all(|(_, owner)| owner == *source)
            }
            Transfer::Role { group, target } => {
                self.group(*group).is_some_and(|group| group.in_sync.contains(target))
            }
        };
        let rules = [
            (self.epoch <= EPOCH_MAX, "the epoch is too high"),
            (self.voter(self.leader).is_some(), "the leader is not a voter"),
            (is_unique(self.voters.iter().map(|voter| voter.id.0)), "a voter exists twice"),
            (is_unique(self.nodes.iter().map(|node| node.id.0)), "a node exists twice"),
            (
                is_unique(self.nodes.iter().map(|node| node.number.into())),
                "a node number is used twice",
            ),
            (
                self.nodes.iter().all(|node| usize::from(node.number) < entries_max(self.format)),
                "a node number is too high",
            ),
            (is_unique(self.groups.iter().map(|group| group.id.0.into())), "a group exists twice"),
            (
                self.groups.iter().all(|group| usize::from(group.id.0) < entries_max(self.format)),
                "a group number is too high",
            ),
            (is_unique(members().map(|node| node.0)), "a node has two roles"),
            (members().all(|node| self.node(*node).is_some()), "a group has an unknown node"),
            (
                self.slots.ranges().all(|(_, owner)| owner.is_none_or(is_group)),
                "an unknown group owns a slot",
            ),
            (
                is_unique(&mut self.handovers.iter().map(|handover| handover.number)),
                "a hand-over exists twice",
            ),
            (self.handovers.iter().all(has_groups), "a hand-over doesn't match the groups"),
            (
                self.placement.pins.iter().all(|pin| is_group(pin.group) && is_group(pin.home)),
                "slots are pinned to an unknown group",
            ),
        ];
        rules.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, broken)| Err(broken))
    }
}

fn is_unique(mut ids: impl Iterator<Item = u64>) -> bool {
    let mut seen = BTreeSet::new();
    ids.all(|id| seen.insert(id))
}

impl Settings {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.u8(self.replicas).flag(self.is_semi_sync).u8(self.min_replicas);
        out.flag(self.without_majority == WithoutMajority::Stop);
        out.duration(self.voter_timeout).duration(self.removal_timeout);
        out.duration(self.copy_timeout).duration(self.settling_time);
        out.u8(self.balance as u8).u64(self.move_rate).fields(&self.fields);
    }

    pub(super) fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            replicas: input.u8()?,
            is_semi_sync: input.flag()?,
            min_replicas: input.u8()?,
            without_majority: if input.flag()? {
                WithoutMajority::Stop
            } else {
                WithoutMajority::Serve
            },
            voter_timeout: input.duration()?,
            removal_timeout: input.duration()?,
            copy_timeout: input.duration()?,
            settling_time: input.duration()?,
            balance: input.one_of([Balancing::Off, Balancing::Memory, Balancing::Load])?,
            move_rate: input.u64()?,
            fields: input.fields()?,
        })
    }
}

impl Placement {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.list(&self.drained, |out, node| _ = out.u64(node.0));
        out.list(&self.pins, |out, pin| {
            out.u16(pin.range.first).u16(pin.range.count);
            out.small(pin.group.0).small(pin.home.0).flag(pin.is_manual);
        });
    }

    pub(super) fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let placement = Self {
            drained: input.set(input.entries_max(), |input| input.u64().map(NodeId))?,
            pins: input.list(PINS_MAX, |input| {
                let (range, group, home) =
                    (input.range()?, GroupId(input.small()?), GroupId(input.small()?));
                Ok(SlotPin { range, group, home, is_manual: input.flag()? })
            })?,
        };
        if placement.has_overlap() {
            return Err(DecodeError::Invalid("a slot is pinned twice"));
        }
        Ok(placement)
    }
}

impl Member {
    fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            id: NodeId(input.u64()?),
            address: input.address()?,
            client_port: input.u16()?,
            number: input.small()?,
            is_witness: input.flag()?,
            is_up: input.flag()?,
            term: input.u64()?,
            fields: input.fields()?,
        })
    }
}

impl Group {
    fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (id, primary, term) = (GroupId(input.small()?), NodeId(input.u64()?), input.u64()?);
        let replicas =
            input.list(input.entries_max(), |input| Ok((NodeId(input.u64()?), input.flag()?)))?;
        if !replicas.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(DecodeError::Invalid("replicas are not in order"));
        }
        let in_sync =
            replicas.iter().filter(|(_, is_in_sync)| *is_in_sync).map(|(node, _)| *node).collect();
        Ok(Self {
            id,
            primary,
            replicas: replicas.into_iter().map(|(node, _)| node).collect(),
            in_sync,
            term,
        })
    }
}

/// The id that means "no group" where a group can be missing.
pub(super) fn no_group(format: u16) -> u16 {
    if format < format::WIDE { u8::MAX.into() } else { u16::MAX }
}

impl Handover {
    fn encode(&self, out: &mut Writer) {
        out.u64(self.number);
        match &self.transfer {
            Transfer::Slots { range, source, target, reason } => {
                out.flag(false).u16(range.first).u16(range.count);
                out.owner(*source).small(target.0).u8(*reason as u8)
            }
            Transfer::Role { group, target } => out.flag(true).small(group.0).u64(target.0),
        };
    }

    fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let number = input.u64()?;
        let transfer = if input.flag()? {
            Transfer::Role { group: GroupId(input.small()?), target: NodeId(input.u64()?) }
        } else {
            let range = input.range()?;
            Transfer::Slots {
                range,
                source: input.owner()?,
                target: GroupId(input.small()?),
                reason: input.one_of([MoveReason::Share, MoveReason::Drain, MoveReason::Pin])?,
            }
        };
        Ok(Self { number, transfer })
    }
}

impl SlotMap {
    /// Number of ranges, then the ranges; or 0, then one group per slot if that is shorter.
    fn encode(&self, out: &mut Writer) {
        let ranges = self.ranges().count();
        let is_short = ranges <= ranges_max(out.format);
        out.u16(if is_short { ranges as u16 } else { 0 });
        for (range, owner) in self.ranges() {
            if is_short {
                out.cut().u16(range.count).owner(owner);
            } else {
                out.cut();
                range.slots().for_each(|_| _ = out.owner(owner));
            }
        }
    }

    fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let ranges = input.u16()?;
        let mut owners = vec![];
        let mut first = 0;
        while first < SLOTS {
            let count = if ranges == 0 { 1 } else { input.u16()? };
            if count == 0 || count > SLOTS - first {
                return Err(DecodeError::Invalid("ranges of slots don't cover the key space"));
            }
            owners.push((first, input.owner()?));
            first += count;
        }
        let slots = Self::from_ranges(owners);
        let is_shortest = usize::from(ranges)
            == Some(slots.ranges().count()).filter(|n| *n <= ranges_max(input.format)).unwrap_or(0);
        is_shortest
            .then_some(slots)
            .ok_or(DecodeError::Invalid("slots are not encoded in the shortest way"))
    }
}

#[cfg(test)]
mod tests;
