//! Which nodes fail together: those in one zone, and even more those on one machine.

use std::iter::Sum;
use std::ops::{Add, Sub};

use crate::format::{DescribesNode, OptionalFields};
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

/// Counts the nodes in each zone, on each machine and with each host name, so that the closeness to
/// all of them costs three lookups.
pub(crate) struct Crowd(Vec<(Place, i32)>);

/// A level of [`Closeness`], and a zone, machine or host name.
type Place = (usize, u64);

impl Location {
    pub fn of(address: &str, fields: &OptionalFields<impl DescribesNode>) -> Self {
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

    /// The host name counts too, because the id of a machine changes when it reboots.
    pub fn shares_machine(self, other: Self) -> bool {
        self.machine == other.machine || self.host == other.host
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

    fn places(self) -> [Place; 3] {
        [(0, self.zone), (1, self.machine), (2, self.host)]
    }
}

impl Crowd {
    /// Equals [`Location::closeness`] to all nodes.
    pub fn closeness(&self, location: Location) -> Closeness {
        let find = |place| self.0.binary_search_by_key(&place, |(place, _)| *place);
        Closeness(location.places().map(|place| find(place).map_or(0, |at| self.0[at].1)))
    }

    /// A lower bound for the closeness of any node of the crowd to a few `others`.
    pub fn least_closeness(&self, others: impl Iterator<Item = Location> + Clone) -> Closeness {
        Closeness([0, 1, 2].map(|level| {
            let first = self.0.partition_point(|(place, _)| place.0 < level);
            let places = self.0[first..].iter().take_while(|(place, _)| place.0 == level);
            let count = |place| others.clone().filter(|it| it.places()[level] == place).count();
            // With one place more than there are others, at least one of the places is empty.
            let enough = places.take(others.clone().count() + 1);
            enough.map(|(place, _)| count(*place) as i32).min().unwrap_or(0)
        }))
    }
}

impl FromIterator<Location> for Crowd {
    fn from_iter<I: IntoIterator<Item = Location>>(all: I) -> Self {
        let mut places: Vec<Place> = all.into_iter().flat_map(Location::places).collect();
        places.sort_unstable();
        Self(places.chunk_by(Place::eq).map(|same| (same[0], same.len() as i32)).collect())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn a_crowd_agrees_with_comparing_all_nodes() {
        let mut random = Random::new(1);
        for count in 4..100 {
            let [zones, machines] = [3, 12].map(|most| 1 + random.below(most));
            let locate = |_| {
                let [zone, machine, host] = [zones, machines, 50].map(|most| random.below(most));
                Location { zone, machine, host, size: 0 }
            };
            let all: Vec<Location> = (0..count).map(locate).collect();
            let crowd: Crowd = all.iter().copied().collect();
            assert!(all.iter().all(|it| crowd.closeness(*it) == it.closeness(all.clone())));
            let others = all[..count % 4].iter().copied();
            let least = |level: usize| {
                all.iter().map(|it| it.closeness(others.clone()).0[level]).min().expect("nodes")
            };
            assert_eq!(crowd.least_closeness(others.clone()), Closeness([0, 1, 2].map(least)));
        }
    }
}
