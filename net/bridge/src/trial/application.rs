//! Infers what the application would send to a cache that holds other keys. No I/O.
//!
//! A miss can be a hit elsewhere only if the server has evicted the key. Otherwise the key has
//! expired, or was deleted or never stored.

use xxhash_rust::xxh3::xxh3_128;

use super::events::EventKind;

/// A command for the local nodes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum NodeCommand {
    /// A read, and whether it was a hit at the server.
    Read(bool),
    Set,
    /// The store after a miss, which a node that had the key would not get.
    Refill,
    Delete,
}

/// The keys that the servers have evicted. An entry has 15 bits of a hash, and a bit for a miss
/// since then. A key that another displaces counts as deleted, which can only lower a forecast.
pub(super) struct EvictedKeys(Vec<u16>);

impl EvictedKeys {
    /// Has room for the keys of a node with this memory.
    pub fn new(node_bytes: usize) -> Self {
        Self(vec![0; (node_bytes / 16).max(1 << 22)])
    }

    /// With `has_hidden_deletes`, a miss may be a delete. It then counts as a read only if a store
    /// follows it directly.
    pub fn translate(
        &mut self,
        key: &[u8],
        event: EventKind,
        has_hidden_deletes: bool,
    ) -> &'static [NodeCommand] {
        use NodeCommand::{Delete, Read, Refill, Set};
        let (hash, places) = (xxh3_128(key), self.0.len());
        let (entry, evicted) =
            (&mut self.0[hash as usize % places], ((hash >> 64) as u16 & !1).max(2));
        let was_missed = (*entry & !1 == evicted).then_some(*entry != evicted);
        let cleared = if was_missed.is_some() { 0 } else { *entry };
        let commands: &[_];
        (*entry, commands) = match (event, was_missed, has_hidden_deletes) {
            (EventKind::Eviction, ..) => (evicted, &[][..]),
            (EventKind::Hit, ..) => (cleared, &[Read(true)][..]),
            (EventKind::Miss, Some(_), false) => (evicted | 1, &[Read(false)][..]),
            (EventKind::Miss, Some(false), true) => (evicted | 1, &[][..]),
            (EventKind::Miss | EventKind::Removal, ..) => (cleared, &[Delete][..]),
            (EventKind::Store, Some(true), false) => (cleared, &[Refill][..]),
            (EventKind::Store, Some(true), true) => (cleared, &[Read(false), Refill][..]),
            (EventKind::Store, ..) => (cleared, &[Set][..]),
        };
        commands
    }
}

#[cfg(test)]
mod tests {
    use super::EventKind::{Eviction, Miss, Store};
    use super::NodeCommand::{Delete, Read, Refill, Set};
    use super::*;

    #[test]
    fn only_the_miss_of_an_evicted_key_that_was_not_deleted_can_be_a_gain() {
        for (events, has_deletes, expected) in [
            (&[Miss, Store][..], false, &[Delete, Set][..]),
            (&[Eviction, Store, Miss], false, &[Set, Delete]),
            (&[Eviction, Miss, Miss, Store], false, &[Read(false), Read(false), Refill]),
            (&[Eviction, Miss, Store], true, &[Read(false), Refill]),
            (&[Eviction, Miss, Miss, Store], true, &[Delete, Set]),
        ] {
            let mut keys = EvictedKeys::new(0);
            let commands = events.iter().flat_map(|it| keys.translate(b"k", *it, has_deletes));
            assert_eq!(Vec::from_iter(commands.copied()), expected, "{events:?}");
        }
    }
}
