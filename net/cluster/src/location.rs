//! Which nodes fail together: those in one zone, and even more those on one machine.

use std::iter::Sum;
use std::ops::{Add, Sub};

use crate::format::OptionalFields;
use crate::ids::host;

/// The zone, the machine and the host name of a node, each reduced to a number.
///
/// Nodes without a zone share the empty one. In format 2, the host name is all that is known of a
/// machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub zone: u64,
    pub machine: u64,
    host: u64,
    /// The binary logarithm of its memory, or 0. It only breaks ties.
    pub size: u32,
}

/// How many pairs of nodes share a zone, a machine and a host name, compared in this order. Lower
/// is safer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Closeness([i32; 3]);

impl Location {
    pub fn of(address: &str, fields: &OptionalFields) -> Self {
        let host = digest(host(address));
        let machine = fields.machine().map_or(host, |machine| machine.0);
        let size = fields.memory_bytes().and_then(u64::checked_ilog2).unwrap_or(0);
        Self { zone: digest(fields.zone().unwrap_or_default()), machine, host, size }
    }

    /// How badly this node's size suits a replica of `primary`. Too small is worse than too large.
    pub fn misfit(self, primary: Self) -> (u32, u32) {
        let are_known = self.size > 0 && primary.size > 0;
        let lack =
            |of: Self, than: Self| if are_known { than.size.saturating_sub(of.size) } else { 0 };
        (lack(self, primary), lack(primary, self))
    }

    /// The closeness to each of `others`, summed up.
    pub fn closeness(self, others: impl IntoIterator<Item = Self>) -> Closeness {
        let shared = |other: Self| {
            let same =
                [self.zone == other.zone, self.machine == other.machine, self.host == other.host];
            Closeness(same.map(i32::from))
        };
        others.into_iter().map(shared).sum()
    }
}

impl Closeness {
    /// Without the host names. They only break ties: one machine can have several.
    pub fn of_failures(self) -> Self {
        Self([self.0[0], self.0[1], 0])
    }
}

impl Add for Closeness {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self([0, 1, 2].map(|level| self.0[level] + other.0[level]))
    }
}

impl Sub for Closeness {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self([0, 1, 2].map(|level| self.0[level] - other.0[level]))
    }
}

impl Sum for Closeness {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// FNV-1a. A collision would only make two places count as one.
fn digest(text: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}
