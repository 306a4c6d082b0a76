//! The optional fields for what operators declare and order.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 60 | members; heartbeats until the member has it | the flags of settings, as text |
//! | 61 | the topology | a checksum of 32 bits for each flag that a command has overruled |
//! | 62 | settings | the term of the former settings, and who has changed them, as text |
//! | 63 | heartbeats | empty: an operator has ordered the format to rise |
//! | 64 | members | the group whose primary the member was when it went down |
//! | 65 | members | empty: the member is down because it has announced its exit |
//! | 80 | settings | `retired-machines`, as text |

use std::collections::BTreeSet;

use crate::format::{
    DescribesNode, HeartbeatFields, MemberFields, OptionalFields, SettingFields, TopologyFields,
};
use crate::ids::{Epoch, host};

const DECLARED: u16 = 60;
const OVERRULED: u16 = 61;
const AUTHOR: u16 = 62;
const ORDERS_RISE: u16 = 63;
const FAILED_GROUP: u16 = 64;
const HAS_EXITED: u16 = 65;
const RETIRED: u16 = 80;
/// Bounds the flags of a member, so that those of all members fit in a topology.
pub(crate) const DECLARED_BYTES_MAX: usize = 200;
const OVERRULED_MAX: usize = 4096;

impl<Owner: DescribesNode> OptionalFields<Owner> {
    /// `None`: the node or its leader runs a release that does not share flags.
    pub(crate) fn declared(&self) -> Option<&str> {
        str::from_utf8(self.get(DECLARED).filter(|text| text.len() <= DECLARED_BYTES_MAX)?).ok()
    }

    pub(crate) fn set_declared(&mut self, text: Option<&str>) {
        self.set(DECLARED, text.map(str::as_bytes));
    }
}

impl MemberFields {
    /// Whether the member was stopped, and has not failed.
    pub fn has_exited(&self) -> bool {
        self.get(HAS_EXITED).is_some()
    }

    pub(crate) fn set_exited(&mut self, has_exited: bool) {
        self.set(HAS_EXITED, has_exited.then_some(&[]));
    }

    /// The group whose primary the member was when it went down.
    pub fn failed_group(&self) -> Option<u64> {
        self.number(FAILED_GROUP)
    }

    pub(crate) fn set_failed_group(&mut self, group: Option<u64>) {
        self.set_number(FAILED_GROUP, group);
    }
}

impl TopologyFields {
    /// `None`: commands may have overruled any flag.
    pub(crate) fn overruled(&self) -> Option<BTreeSet<[u8; 4]>> {
        Some(self.get(OVERRULED)?.as_chunks().0.iter().copied().collect())
    }

    pub(crate) fn set_overruled(&mut self, sums: Option<BTreeSet<[u8; 4]>>) {
        let sums = sums.filter(|sums| sums.len() <= OVERRULED_MAX);
        self.set(OVERRULED, sums.map(|sums| Vec::from_iter(sums).concat()).as_deref());
    }
}

impl SettingFields {
    /// The hosts of `retired-machines`, with commas between them.
    pub(crate) fn retired_machines(&self) -> &str {
        self.get(RETIRED).and_then(|text| str::from_utf8(text).ok()).unwrap_or_default()
    }

    pub(crate) fn set_retired_machines(&mut self, hosts: &[String]) {
        let text = hosts.join(",");
        self.set(RETIRED, (!text.is_empty()).then_some(text.as_bytes()));
    }

    /// Whether the node at this address is on one of these hosts.
    pub(crate) fn is_retired(&self, address: &str) -> bool {
        self.retired_machines().split(',').any(|name| name.eq_ignore_ascii_case(host(address)))
    }

    /// The term of the former settings, and who has changed them. An older node that changes the
    /// settings keeps the field, so compare the term.
    pub fn author(&self) -> Option<(Epoch, &str)> {
        let (former, author) = self.get(AUTHOR)?.split_first_chunk()?;
        Some((Epoch::from_le_bytes(*former), str::from_utf8(author).ok()?))
    }

    /// Sets [`Self::author`], which needs format 3.
    pub fn set_author(&mut self, former: Epoch, author: &str) {
        self.set(AUTHOR, Some(&[&former.to_le_bytes(), author.as_bytes()].concat()));
    }
}

impl HeartbeatFields {
    pub(crate) fn orders_rise(&self) -> bool {
        self.get(ORDERS_RISE).is_some()
    }

    pub(crate) fn set_orders_rise(&mut self, is_ordered: bool) {
        self.set(ORDERS_RISE, is_ordered.then_some(&[]));
    }
}
