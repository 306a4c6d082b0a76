//! Detects peers that are not connected. The last writes of such a peer may have reached only some
//! of the others, which then exchange them (docs/decisions/0029-lost-peers.md).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use ringcache_engine::Version;

use crate::limits::{LINK_PEER_ABSENT_TIME, LINK_RETENTION_TIME, NODE_NUMBER_MAX};
use crate::state::LinkInfo;
use crate::wire::message::RelayRequest;

/// Detects peers that are not connected, and which of their writes are missing.
#[derive(Default)]
pub struct AbsentPeers {
    /// In the order of `--peer`.
    peers: Mutex<Vec<Peer>>,
    origins: AtomicU64,
    after: AtomicU64,
}

#[derive(Clone, Copy, Default)]
struct Peer {
    /// Its `--node-number`, known after the first connection.
    number: Option<u8>,
    /// When this node was last connected to all of its shards.
    last_connected: Duration,
    /// The version up to which all writes since its last start have arrived.
    position: Version,
    /// The lower half of its history's ID. A new history begins with each start.
    history: u64,
    /// When this node first saw the current history, and its `position` in the previous history.
    history_since: Duration,
    former_position: Version,
}

impl AbsentPeers {
    /// Updates the state from the links of this node. `addresses` are those of its peers. Called
    /// about once a second.
    pub fn update(&self, at: Duration, addresses: &[String], entries: &[(u64, LinkInfo)]) {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.resize(
            addresses.len(),
            Peer { last_connected: at, history_since: at, ..Peer::default() },
        );
        // The number of an absent peer may be unknown. So start with all numbers and remove those
        // of the connected peers.
        let (mut origins, mut after) = (u64::MAX, None);
        for (address, peer) in addresses.iter().zip(&mut *peers) {
            peer.update(address, at, entries);
            if at.saturating_sub(peer.last_connected) > LINK_PEER_ABSENT_TIME {
                after = Some(after.unwrap_or(Version(u64::MAX)).min(peer.received_up_to()));
            } else if let Some(number) = peer.number {
                origins &= !(1 << (number & NODE_NUMBER_MAX));
            }
        }
        // Stored before `origins`, so that a reader of the new `origins` also sees the matching
        // version.
        self.after.store(after.unwrap_or_default().0, Ordering::Relaxed);
        self.origins.store(if after.is_some() { origins } else { 0 }, Ordering::Release);
    }

    /// The request that this node, with the number `own`, sends to each connected peer. Cost: two
    /// loads.
    pub fn relay_request(&self, own: u8) -> RelayRequest {
        match self.origins.load(Ordering::Acquire) {
            0 => RelayRequest::default(),
            origins => {
                RelayRequest { origins, after: Version(self.after.load(Ordering::Relaxed)), own }
            }
        }
    }
}

impl Peer {
    fn update(&mut self, address: &str, at: Duration, entries: &[(u64, LinkInfo)]) {
        let links = entries.iter().filter_map(|(_, entry)| match entry {
            LinkInfo::Receiver { address: other, number, shard, shards, counters, .. }
                if other == address =>
            {
                let history = counters.history.load(Ordering::Relaxed);
                Some((*number, *shards, history, *shard, counters.position.load(Ordering::Relaxed)))
            }
            _ => None,
        });
        let Some((number, shards, history, ..)) =
            links.clone().next_back().filter(|link| link.2 != 0)
        else {
            return;
        };
        if (0..shards).all(|shard| links.clone().any(|link| link.3 == shard)) {
            if history != self.history {
                (self.history, self.history_since, self.former_position) =
                    (history, at, self.position);
            }
            let position = lowest(shards, links.map(|(.., shard, position)| (shard, position)));
            (self.number, self.last_connected, self.position) =
                (Some(number), at, Version(position));
        }
    }

    /// The version up to which all writes of the peer have arrived. Writes from before its last
    /// start arrive through other peers, which takes a while.
    fn received_up_to(&self) -> Version {
        let is_complete =
            self.last_connected.saturating_sub(self.history_since) >= LINK_RETENTION_TIME;
        if is_complete { self.position } else { self.position.min(self.former_position) }
    }
}

/// The version up to which this node, with `shards` shards, and the one at `address` have exchanged
/// their writes. Zero if a link is missing.
pub(super) fn exchanged_with(address: &str, shards: u16, entries: &[(u64, LinkInfo)]) -> Version {
    let received = entries.iter().filter_map(|(_, entry)| match entry {
        LinkInfo::Receiver { address: other, node, shard, shards, counters, .. }
            if other == address =>
        {
            Some((*node, *shards, *shard, counters.position.load(Ordering::Relaxed)))
        }
        _ => None,
    });
    let Some((peer, theirs, ..)) = received.clone().next_back() else { return Version::ZERO };
    let sent = entries.iter().filter_map(|(_, entry)| match entry {
        LinkInfo::Sender { node, shard, counters, .. } if *node == peer => {
            Some((*shard, counters.position.load(Ordering::Relaxed)))
        }
        _ => None,
    });
    let received = received.map(|(_, _, shard, position)| (shard, position));
    Version(lowest(theirs, received).min(lowest(shards, sent)))
}

/// The lowest position of all shards. For a shard with an old link and its replacement, the higher
/// position counts.
fn lowest(shards: u16, positions: impl Iterator<Item = (u16, u64)> + Clone) -> u64 {
    let of_shard = |wanted| {
        positions.clone().filter(|(shard, _)| *shard == wanted).map(|(_, position)| position).max()
    };
    (0..shards).map(|shard| of_shard(shard).unwrap_or_default()).min().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use ringcache_engine::Version;

    use super::{AbsentPeers, LinkInfo, RelayRequest};
    use crate::counters::ReceiverCounters;

    fn link(number: u8, position: u64) -> (u64, LinkInfo) {
        let counters = Arc::new(ReceiverCounters::default());
        counters.position.store(position, Ordering::Relaxed);
        counters.history.store(1 + position / 1_000, Ordering::Relaxed);
        let (node, address) = (u128::from(number), number.to_string());
        (0, LinkInfo::Receiver { node, number, address, shard: 0, shards: 1, counters })
    }

    #[test]
    fn writes_of_an_absent_peer_are_requested_from_others() {
        let (absent_peers, addresses) = (AbsentPeers::default(), ["2", "3"].map(str::to_owned));
        let after = |seconds: u64, entries: &[(u64, LinkInfo)]| {
            absent_peers.update(Duration::from_secs(seconds), &addresses, entries);
            absent_peers.relay_request(1)
        };
        assert_eq!(after(1, &[link(2, 50), link(3, 60)]), RelayRequest::default());
        assert_eq!(after(100, &[link(2, 50), link(3, 70)]), RelayRequest::default());
        assert_eq!(after(105, &[link(2, 90)]), RelayRequest::default(), "it may come back soon");
        let relay_request = after(130, &[link(2, 99)]);
        assert_eq!(relay_request, RelayRequest { origins: !(1 << 2), after: Version(70), own: 1 });
        assert_eq!(after(131, &[link(2, 99), link(3, 71)]), RelayRequest::default());
        // The peer restarts and is lost soon after, so its earlier writes may not have arrived yet.
        assert_eq!(after(132, &[link(2, 99), link(3, 5_000)]), RelayRequest::default());
        assert_eq!(after(150, &[link(2, 99)]).after, Version(71));
        assert_eq!(RelayRequest::parse(&relay_request.to_bytes()), Ok(relay_request));
    }
}
