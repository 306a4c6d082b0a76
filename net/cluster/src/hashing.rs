//! Derives slots from the hash of a client library, so that all keys of a slot go to one server of
//! the clients' list (docs/decisions/0076-client-hashing.md).
//!
//! The hashes are cut into pieces, and each piece is a slot. The list with which the cluster was
//! formed decides the cuts and numbers the slots: each of its servers has one range.

mod clients;
mod jump;

use clients::{CLIENTS, Distribution, PointFunction, SKIPPING_CLIENTS};

use crate::topology::SlotRange;
use crate::topology::limits::SLOTS;

/// The points of a ring with this number of servers still fit into the slots.
pub const SERVERS_MAX: usize = 100;
const ALL: usize = SLOTS as usize;

/// The slot of each key in a cluster with `--client-hashing`. It never changes.
#[derive(Debug)]
pub struct SlotRule {
    text: String,
    distribution: Distribution,
    first: Vec<String>,
    /// For a ring: the first hash of each piece.
    starts: Vec<u32>,
    /// The slot of each piece.
    slots: Vec<u16>,
    /// For rendezvous: the servers without the brackets of IPv6.
    names: Vec<String>,
}

impl PartialEq for SlotRule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl SlotRule {
    /// The values of `--client-hashing`.
    pub fn names() -> [&'static str; CLIENTS.len()] {
        CLIENTS.map(|(name, _)| name)
    }

    /// Whether the library with this name can skip a dead server. Others need a proxy to keep their
    /// hits in a failure.
    pub fn can_skip_servers(name: &str) -> bool {
        SKIPPING_CLIENTS.contains(&name)
    }

    /// Reads a client's name, a space, and the first list. Cost: some milliseconds.
    ///
    /// Errors: the rule is one of a later release.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (name, list) = text.split_once(' ').unwrap_or((text, ""));
        let first = Vec::from_iter(list.split(',').map(str::to_owned));
        let client = CLIENTS.iter().find(|it| it.0 == name && first.len() <= SERVERS_MAX);
        let unknown = || format!("this release lacks --client-hashing {name:?}: upgrade it");
        let (_, distribution) = *client.ok_or_else(unknown)?;
        let (mut starts, mut slots, mut names) = (vec![], vec![], vec![]);
        match distribution {
            Distribution::Remainder(_) => slots = number_remainders(first.len()),
            Distribution::Ring(_, points) => {
                let ring = ServerRing::of(&first, points);
                starts = ring.cuts();
                slots = number_by(starts.len(), |piece| ring.server(starts[piece]));
            }
            Distribution::Rendezvous(_) => {
                names.extend(first.iter().map(|it| it.replace(['[', ']'], "")));
            }
            Distribution::Jump => {}
        }
        Ok(Self { text: text.to_owned(), distribution, first, starts, slots, names })
    }

    /// The text that [`SlotRule::parse`] has read.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The slot of a key.
    pub fn slot(&self, key: &[u8]) -> u16 {
        match self.distribution {
            Distribution::Remainder(hash) => {
                self.slots[(hash(key) % self.slots.len() as u32) as usize]
            }
            Distribution::Ring(hash, _) => {
                let hash = hash(key);
                self.slots[self.starts.partition_point(|start| *start <= hash) - 1]
            }
            // The keys that a new server most probably takes come last in the range of theirs. The
            // n-th power of the highest of n scores is uniform.
            Distribution::Rendezvous(score) => {
                let score = |it: &String| score(it, key);
                let (best, server) = self.names.iter().map(score).zip(0..).max().unwrap_or((0, 0));
                let power = self.first.iter().fold(1 << 32, |it, _| (it * u64::from(best)) >> 32);
                let range = self.first_range(server);
                (range.end - 1 - ((power * range.len() as u64) >> 32) as usize) as u16
            }
            Distribution::Jump => {
                let (server, position) = jump::position(key, self.first.len());
                let range = self.first_range(server);
                (range.start + (position * range.len() as f64) as usize).min(range.end - 1) as u16
            }
        }
    }

    /// Returns a function from a key to the position of its server in the first list.
    pub fn into_router(self) -> impl Fn(&[u8]) -> usize {
        let servers = match self.distribution {
            Distribution::Rendezvous(_) => {
                (0..self.first.len()).flat_map(|at| self.first_range(at).map(move |_| at)).collect()
            }
            _ => self.servers_of_slots(&self.first),
        };
        move |key| servers[usize::from(self.slot(key))]
    }

    fn first_range(&self, server: usize) -> std::ops::Range<usize> {
        server * ALL / self.first.len()..(server + 1) * ALL / self.first.len()
    }

    /// Whether the keys of each slot go to one server of this list too, or nearly all.
    pub(crate) fn suits(&self, list: &[String]) -> bool {
        let is_first =
            list.len() == self.first.len() && list.iter().all(|it| self.first.contains(it));
        is_first || self.suits_length(list.len())
    }

    /// Whether every list of this length suits.
    fn suits_length(&self, length: usize) -> bool {
        match self.distribution {
            Distribution::Remainder(_) => self.slots.len().is_multiple_of(length),
            Distribution::Ring(..) => true,
            Distribution::Rendezvous(_) => false,
            Distribution::Jump => jump::fitting_lengths(self.first.len()).contains(&length),
        }
    }

    /// The next shorter and the next longer length that suit, if there are any.
    pub(crate) fn suitable_lengths(&self, length: usize) -> Vec<usize> {
        let suits = |other: &usize| self.suits_length(*other);
        let shorter = (1..length).rev().find(suits);
        shorter.into_iter().chain((length + 1..=SERVERS_MAX).find(suits)).collect()
    }

    fn servers_of_slots(&self, list: &[String]) -> Vec<usize> {
        match self.distribution {
            Distribution::Remainder(_) if self.suits(list) => self.by_piece(|it| it % list.len()),
            Distribution::Ring(_, points) => {
                let ring = ServerRing::of(list, points);
                let end = |piece: usize| self.starts.get(piece + 1).copied().unwrap_or(u32::MAX);
                self.by_piece(|piece| ring.server(self.starts[piece].midpoint(end(piece))))
            }
            Distribution::Jump => self.jump_servers(list),
            _ => self.equal_shares(list),
        }
    }

    /// Each slot goes to the server of the keys at its middle.
    fn jump_servers(&self, list: &[String]) -> Vec<usize> {
        let order = jump::natural_order(list);
        let mut all = Vec::with_capacity(ALL);
        for server in 0..self.first.len() {
            let slots = self.first_range(server).len();
            for slot in 0..slots {
                let middle = (slot as f64 + 0.5) / slots as f64;
                all.push(order[jump::rank(server, middle, self.first.len(), list.len())]);
            }
        }
        all
    }

    /// All slots in order, each range with the position of its server in `list`.
    pub(crate) fn divide(&self, list: &[String]) -> Vec<(SlotRange, usize)> {
        let servers = self.servers_of_slots(list);
        let ranges = servers.chunk_by(|a, b| a == b).scan(0, |first, same| {
            let range = SlotRange { first: *first, count: same.len() as u16 };
            *first = range.end();
            Some((range, same[0]))
        });
        ranges.collect()
    }

    /// The server of each slot. One without a piece follows the slot before it.
    fn by_piece(&self, server: impl Fn(usize) -> usize) -> Vec<usize> {
        let (mut all, mut last) = (vec![None; ALL], 0);
        for (piece, slot) in self.slots.iter().enumerate() {
            all[usize::from(*slot)] = Some(server(piece));
        }
        all.into_iter().map(|it| it.inspect(|it| last = *it).unwrap_or(last)).collect()
    }

    /// Each server keeps the start of its first range, and the other slots fill the shares up.
    fn equal_shares(&self, list: &[String]) -> Vec<usize> {
        let (mut all, mut lacking) = (vec![None; ALL], vec![]);
        let share = ALL.div_ceil(list.len());
        for (server, name) in list.iter().enumerate() {
            let former = self.first.iter().position(|it| it == name);
            let kept = former.map_or(0..0, |it| self.first_range(it)).take(share);
            lacking.extend(std::iter::repeat_n(server, share - kept.len()));
            kept.for_each(|slot| all[slot] = Some(server));
        }
        all.into_iter().filter_map(|server| server.or_else(|| lacking.pop())).collect()
    }
}

/// Points in ascending order, each with the position of its server.
struct ServerRing(Vec<(u32, usize)>);

impl ServerRing {
    fn of(list: &[String], points: PointFunction) -> Self {
        let of_server =
            |at: usize| points(&list[at], list.len()).into_iter().map(move |it| (it, at));
        let mut all = Vec::from_iter((0..list.len()).flat_map(of_server));
        all.sort_unstable();
        Self(all)
    }

    fn server(&self, hash: u32) -> usize {
        let after = self.0.partition_point(|(point, _)| *point <= hash);
        self.0[after.checked_sub(1).unwrap_or(self.0.len() - 1)].1
    }

    /// All points, so that none cuts a slot, and an even grid for the points of later lists.
    fn cuts(&self) -> Vec<u32> {
        let steps = (ALL - self.0.len()) as u64;
        let grid = (0..steps).map(|step| ((step << 32) / steps) as u32);
        let mut all = Vec::from_iter(grid.chain(self.0.iter().map(|(point, _)| *point)));
        all.sort_unstable();
        all.dedup();
        all
    }
}

/// The slot of each remainder. The modulus is a multiple of as many likely lengths of the list as
/// possible. The likelier a length is, the fewer ranges its servers have.
fn number_remainders(first: usize) -> Vec<u16> {
    let nearby =
        (1..SERVERS_MAX).flat_map(|step| [first + step, first.saturating_sub(step).max(1)]);
    let (mut modulus, mut factors) = (1, vec![]);
    for length in [first, first + 1, 2 * first].into_iter().chain(nearby) {
        if let Some(factor) = (1..=ALL / modulus).find(|it| (it * modulus).is_multiple_of(length)) {
            modulus *= factor;
            factors.extend((factor > 1).then_some(factor));
        }
    }
    // The digits of a remainder in this mixed radix, in reverse order.
    let shift = |(rank, rest), factor: &usize| (rank * factor + rest % factor, rest / factor);
    number_by(ALL / modulus * modulus, |piece| factors.iter().fold((0, piece), shift).0)
}

/// Spreads `count` pieces over all slots, in the order of their ranks.
fn number_by(count: usize, rank: impl Fn(usize) -> usize) -> Vec<u16> {
    let (mut pieces, mut slots) = (Vec::from_iter(0..count), vec![0; count]);
    pieces.sort_by_cached_key(|piece| rank(*piece));
    pieces.iter().enumerate().for_each(|(at, piece)| slots[*piece] = (at * ALL / count) as u16);
    slots
}

#[cfg(test)]
mod tests;
