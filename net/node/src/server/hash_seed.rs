//! The secret seed for hashing keys. Nodes that replicate each other share one seed, so a starting
//! node requests it from the running ones (docs/decisions/0027-hash-seed.md).

use std::time::Instant;

use ring::rand::{SecureRandom, SystemRandom};
use ringcache_engine::HashSeed;
use ringcache_replication::state::ReplicationOptions;
use ringcache_replication::verify::remote::RemoteNode;
use ringcache_replication::verify::{ComparedNode, VerifyError};
use ringcache_replication::wire::greeting::{Hello, Purpose};

use crate::limits::{LINK_DIAL_TIME, LINK_GREETING_TIME};
use crate::peer::credentials::Credentials;
use crate::peer::{PeerStream, names};
use crate::threads;

/// Returns the seed of the first replication source that answers. Each unreachable host delays the
/// start by up to [`LINK_DIAL_TIME`], and so does a resolver that hangs. After
/// [`LINK_GREETING_TIME`] no further node is asked.
pub(super) fn of_sources(
    options: &ReplicationOptions,
    workers: u16,
    credentials: &Credentials,
) -> Option<HashSeed> {
    let (sources, started) = (options.sources(), Instant::now());
    let in_time = sources.iter().take_while(|_| started.elapsed() < LINK_GREETING_TIME);
    let mut resolved = in_time.filter(|address| {
        let name = (*address).clone();
        // `names` caches the address, so the connection below does not wait for DNS again.
        let is_resolved = threads::within(LINK_DIAL_TIME, move || names::resolve(&name)).is_some();
        if !is_resolved {
            tracing::warn!(source = *address, "the lookup of its name hangs");
        }
        is_resolved
    });
    resolved.find_map(|address| match request_seed(address, options, workers, credentials) {
        Ok(seed) => Some(seed),
        Err(error) => {
            tracing::info!(source = address, "cannot get the hash seed: {error}");
            None
        }
    })
}

fn request_seed(
    address: &str,
    options: &ReplicationOptions,
    workers: u16,
    credentials: &Credentials,
) -> Result<HashSeed, VerifyError> {
    let hello = Hello {
        node: u128::from_le_bytes(random()),
        incarnation: 0,
        number: options.node_number,
        purpose: Purpose::Comparison,
        shards: workers,
        shard: 0,
        nonce: random(),
    };
    let (stream, _) = PeerStream::dial(address, hello, credentials)?;
    stream.set_timeout(Some(LINK_GREETING_TIME))?;
    Ok(RemoteNode::new(stream).answered_within(LINK_GREETING_TIME).position()?.seed)
}

/// Sets the seed of this process: `given`, or else a new random one.
pub(super) fn set(given: Option<HashSeed>) {
    given.unwrap_or_else(|| HashSeed(u128::from_le_bytes(random()))).set_own();
}

pub(super) fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}
