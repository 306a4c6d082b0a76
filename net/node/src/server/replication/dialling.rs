//! Connects to the replication ports of other nodes.

use std::io;
use std::sync::Arc;

use ring::rand::{SecureRandom, SystemRandom};
use ringcache_replication::state::Replication;
use ringcache_replication::verify::remote::RemoteNode;
use ringcache_replication::wire::greeting::{Hello, Purpose};
use ringcache_worker::routes::SlotOwner;

use crate::admin::members::MemberDialler;
use crate::admin::replication::DialForVerify;
use crate::limits::VERIFY_SILENCE;
use crate::peer::PeerStream;
use crate::peer::credentials::Credentials;

/// Connects to other nodes on behalf of this one.
#[derive(Clone)]
pub(in crate::server) struct Dialler {
    pub replication: Arc<Replication>,
    pub credentials: Arc<Credentials>,
    pub workers: u16,
}

impl Dialler {
    /// Returns this node's handshake message. `shard` is the shard that it requests from the other
    /// node.
    pub fn hello(&self, shard: u16, purpose: Purpose) -> Hello {
        let mut nonce = [0; 32];
        SystemRandom::new().fill(&mut nonce).expect("the kernel provides random bytes");
        Hello {
            node: self.replication.node,
            incarnation: self.replication.incarnation,
            number: self.replication.options.node_number,
            purpose,
            shards: self.workers,
            shard,
            nonce,
        }
    }

    /// Connects to `address` and performs the handshake for its shard `shard`.
    pub fn dial(
        &self,
        address: &str,
        shard: u16,
        purpose: Purpose,
    ) -> io::Result<(PeerStream, Hello)> {
        let hello = self.hello(shard, purpose);
        // Heartbeats and forwarded commands must not depend on another process.
        let is_routed = matches!(purpose, Purpose::Link | Purpose::Comparison);
        let has_rule = is_routed && crate::slot_rule::own().is_some();
        let hello = if has_rule { hello.knowing_slot_rule() } else { hello };
        let tunnels = &self.replication.options.tunnels;
        match tunnels.get(address).filter(|_| is_routed) {
            Some(tunnel) => PeerStream::dial_via(tunnel, address, hello, &self.credentials)
                .map_err(|error| io::Error::new(error.kind(), format!("via {tunnel}: {error}"))),
            None => PeerStream::dial(address, hello, &self.credentials).inspect(|_| {
                if purpose == Purpose::Link && shard == 0 && !tunnels.is_empty() {
                    tracing::warn!("no --link-via names {address}, so its records take TCP");
                }
            }),
        }
    }

    /// Connects to a node that serves slots, with this tag in the greeting.
    ///
    /// Errors: as for [`PeerStream::dial`]; another process has the node's address now.
    pub fn dial_node(
        &self,
        owner: &SlotOwner,
        purpose: Purpose,
        tag: u16,
    ) -> io::Result<(PeerStream, Hello)> {
        let hello = self.hello(0, purpose).with_worker(tag);
        let (stream, peer) = PeerStream::dial(&owner.address, hello, &self.credentials)?;
        if peer.node != u128::from(owner.node.0) {
            return Err(io::Error::other("another process has the address of this node"));
        }
        Ok((stream, peer))
    }

    /// Returns the dialler for read-only requests.
    pub fn for_members(&self) -> MemberDialler {
        let dialler = self.clone();
        let dial =
            Arc::new(move |address: &str| Ok(dialler.dial(address, 0, Purpose::Monitoring)?.0));
        MemberDialler(Some(dial))
    }

    /// Returns the function that connects to other nodes to compare them with this one.
    pub fn for_comparisons(&self) -> DialForVerify {
        let dialler = self.clone();
        Box::new(move |address| {
            let (stream, _) = dialler.dial(address, 0, Purpose::Comparison)?;
            stream.set_timeout(Some(VERIFY_SILENCE))?;
            Ok(RemoteNode::new(stream))
        })
    }
}
