//! Limits the concurrent handshakes per source network, so that an attacker cannot occupy all
//! connections.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Enough for all nodes of a cluster behind one address.
const PER_NETWORK_MAX: usize = 64;

/// The handshakes in progress.
#[derive(Default)]
pub(super) struct HandshakeLimit(HashMap<IpAddr, HandshakePermit>);

/// Counts as a handshake until it is dropped.
pub(super) type HandshakePermit = Arc<()>;

impl HandshakeLimit {
    /// Returns `None` if the network of `address` has reached its limit.
    pub(super) fn admit(&mut self, address: IpAddr) -> Option<HandshakePermit> {
        self.0.retain(|_, permit| Arc::strong_count(permit) > 1);
        // A sender can usually choose the last 64 bits of an IPv6 address.
        let network = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address => address,
        };
        let permit = self.0.entry(network).or_default();
        (Arc::strong_count(permit) <= PER_NETWORK_MAX).then(|| Arc::clone(permit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_only_blocks_its_own_network() {
        let mut limit = HandshakeLimit::default();
        let mut admit = |network, host| limit.admit([network, 0, 0, 0, 0, 0, 0, host].into());
        let mut flood: Vec<_> = (0..1000).filter_map(|host| admit(1_u16, host)).collect();
        assert_eq!(flood.len(), PER_NETWORK_MAX);
        assert!(admit(2, 0).is_some());
        flood.pop();
        assert!(admit(1, 0).is_some());
    }
}
