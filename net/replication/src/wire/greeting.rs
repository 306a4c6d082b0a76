//! The handshake of a connection between nodes: exchanges versions and IDs, and proves that both
//! ends know the secret.
//!
//! ```text
//! dialer                                  acceptor
//!   Hello, nonce            --->
//!                           <---          Hello, nonce, proof over both
//!   proof over both         --->
//! ```
//!
//! A proof is an HMAC-SHA-256 with the shared secret over the role (dialer or acceptor) and both
//! hellos. So it is only valid for these two nonces and this direction. Without a secret the proof
//! is zeros, which a node with a secret refuses. The proof authenticates the nodes, but only TLS
//! protects the data that follows.

pub mod versions;

use bytes::Buf;
use ring::hmac;
use subtle::ConstantTimeEq;

use ringcache_engine::checksum::crc32c;

use crate::secrets::Secrets;

/// Version of the protocol between nodes.
pub const LINK_VERSION: u16 = 4;
const MAGIC: [u8; 8] = *b"RINGLINK";
const PROOF_BYTES: usize = 32;
/// Length of a hello, in bytes.
const HELLO_BYTES: usize = 8 + 2 + 2 + 16 + 8 + 1 + 1 + 2 + 2 + 32 + 4;

/// Length of the handshake of each side, in bytes: its hello and its proof.
pub const GREETING_BYTES: usize = HELLO_BYTES + PROOF_BYTES;

/// The place of the hints. They tell the acceptor which secrets the dialer has, because the
/// acceptor gives its proof first.
///
/// Each of two hints replaces 4 bytes at the end of the nonce by an HMAC of the bytes before them.
/// Nodes that know no hints accept any nonce, and get a proof with the older secret.
const HINTS_AT: usize = 24;

/// Begins the tag that names the worker of a connection for forwarded commands.
///
/// The tag replaces the first 10 of the nonce's 32 random bytes. Nodes that do not know it accept
/// any nonce, and the proof covers it. They would compute the proof without the reserved bytes.
const MARK: &[u8; 8] = b"RCWORKER";

/// The purpose of a connection. The dialer chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    /// Following the log of the acceptor.
    Link = 0,
    /// Comparing the records of both nodes.
    Comparison = 1,
    /// Sending an operator's commands to the acceptor. The dialer is not a node.
    Administration = 2,
    /// Sending messages of the cluster to the acceptor.
    Cluster = 3,
    /// Forwarding commands of clients to the acceptor.
    Forwarding = 4,
    /// Receiving slots from the acceptor. The records travel over links.
    Moving = 5,
    /// Read-only requests of another node of the cluster, in the protocol of operators.
    Monitoring = 6,
    /// Reading the log of the acceptor without being its replica. The dialer is not a node.
    Subscription = 7,
}

impl Purpose {
    fn of(byte: u8) -> Result<Self, GreetingError> {
        let known = [
            Purpose::Link,
            Purpose::Comparison,
            Purpose::Administration,
            Purpose::Cluster,
            Purpose::Forwarding,
            Purpose::Moving,
            Purpose::Monitoring,
            Purpose::Subscription,
        ];
        known.into_iter().find(|known| *known as u8 == byte).ok_or(GreetingError::Purpose(byte))
    }
}

/// Introduces a node to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The random ID of the node. It is stored with the files of the node.
    pub node: u128,
    /// How often the node has been started.
    pub incarnation: u64,
    /// Its `--node-number`, 0 to 63.
    pub number: u8,
    /// The purpose of the connection.
    pub purpose: Purpose,
    /// Its number of shards.
    pub shards: u16,
    /// The shard of the acceptor that the link is for.
    pub shard: u16,
    /// Different for each connection: random, apart from the tag of [`Hello::with_worker`].
    pub nonce: [u8; 32],
}

/// Why a handshake has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GreetingError {
    /// The other end is not a Ringcache node.
    #[error("the other end is not a Ringcache node, or this is its port for clients")]
    Foreign,
    /// The other node uses TLS, this one does not.
    #[error(
        "the other node speaks TLS, and this one has no certificate for it (--replication-tls-cert)"
    )]
    Encrypted,
    /// The other end uses another version of the protocol.
    #[error(
        "the other end uses version {0} of the replication protocol, but this program uses version \
         {LINK_VERSION}: {step}",
        step = versions::upgrade_step(*.0)
    )]
    Version(u16),
    /// The purpose is unknown, perhaps of a later version.
    #[error("the other node connects for an unknown purpose ({0}): it may run a newer version")]
    Purpose(u8),
    /// The proof is wrong or missing.
    #[error("the other node does not have the same secret")]
    Secret,
    /// The node has connected to itself.
    #[error("this node connected to itself")]
    Itself,
    /// The requested shard does not exist.
    #[error("the other node requests shard {0}, which does not exist")]
    Shard(u16),
    /// The checksum does not match.
    #[error("checksum mismatch in the handshake")]
    Damaged,
}

impl Hello {
    fn to_bytes(self) -> [u8; HELLO_BYTES] {
        self.to_bytes_of(LINK_VERSION)
    }

    fn to_bytes_of(self, version: u16) -> [u8; HELLO_BYTES] {
        let mut bytes = Vec::with_capacity(HELLO_BYTES);
        bytes.extend_from_slice(&MAGIC);
        bytes.extend_from_slice(&version.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&self.node.to_le_bytes());
        bytes.extend_from_slice(&self.incarnation.to_le_bytes());
        bytes.extend_from_slice(&[self.number, self.purpose as u8]);
        bytes.extend_from_slice(&self.shards.to_le_bytes());
        bytes.extend_from_slice(&self.shard.to_le_bytes());
        bytes.extend_from_slice(&self.nonce);
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes.try_into().expect("a hello has a fixed size")
    }

    fn parse(bytes: &[u8; HELLO_BYTES]) -> Result<Self, GreetingError> {
        let (front, crc) = bytes.split_at(HELLO_BYTES - 4);
        if crc32c(front).to_le_bytes() != crc {
            return Err(GreetingError::Damaged);
        }
        let mut fields = &front[12..];
        let (node, incarnation) = (fields.get_u128_le(), fields.get_u64_le());
        let number = fields.get_u8();
        let purpose = Purpose::of(fields.get_u8())?;
        let (shards, shard) = (fields.get_u16_le(), fields.get_u16_le());
        Ok(Self {
            node,
            incarnation,
            number,
            purpose,
            shards,
            shard,
            nonce: *fields.first_chunk().ok_or(GreetingError::Damaged)?,
        })
    }

    fn hint(&self, secret: &[u8]) -> [u8; 4] {
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, secret),
            &[b"hint", &self.nonce[..HINTS_AT]].concat(),
        );
        *tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    pub(super) fn with_hints(self, secrets: &[Vec<u8>]) -> Self {
        let mut nonce = self.nonce;
        for (place, secret) in nonce[HINTS_AT..].as_chunks_mut().0.iter_mut().zip(secrets) {
            *place = self.hint(secret);
        }
        Self { nonce, ..self }
    }

    pub(super) fn hints_at(&self, secret: &[u8]) -> bool {
        self.nonce[HINTS_AT..].as_chunks().0.contains(&self.hint(secret))
    }

    /// Tags the hello. A dialer names its worker. An acceptor uses zero, to state that it keeps the
    /// commands of each such worker in order across connections.
    #[must_use]
    pub fn with_worker(mut self, worker: u16) -> Self {
        self.nonce[..8].copy_from_slice(MARK);
        self.nonce[8..10].copy_from_slice(&worker.to_le_bytes());
        self
    }

    /// Tags the hello of a follower that knows the slots of a cluster with `--client-hashing`.
    #[must_use]
    pub fn knowing_slot_rule(self) -> Self {
        self.with_worker(0)
    }

    /// Whether the dialer would derive the slots of this node's keys from the seed.
    pub fn needs_seeded_slots(&self) -> bool {
        matches!(self.purpose, Purpose::Link | Purpose::Comparison | Purpose::Subscription)
            && self.worker().is_none()
    }

    /// The number from [`Hello::with_worker`], or `None` if the hello has no tag.
    pub fn worker(&self) -> Option<u16> {
        self.nonce.strip_prefix(MARK)?.first_chunk().copied().map(u16::from_le_bytes)
    }
}

/// One side of a handshake, without I/O.
///
/// Send the bytes from [`Greeting::take_unsent`] and pass received bytes to
/// [`Greeting::handle_bytes`], until that returns the other side's [`Hello`].
pub struct Greeting {
    own: Hello,
    secret: Option<Vec<u8>>,
    /// The secrets from which the two ends may choose another one.
    choices: Secrets,
    is_dialer: bool,
    received: Vec<u8>,
    unsent: Vec<u8>,
    other: Option<Hello>,
    is_done: bool,
}

impl Greeting {
    /// Starts the handshake of the dialer, which requests `hello.shard` of the other node.
    pub fn dial(hello: Hello, secret: Option<&[u8]>) -> Self {
        Self { unsent: hello.to_bytes().to_vec(), ..Self::new(hello, secret, true) }
    }

    /// Starts the handshake of the acceptor.
    pub fn accept(hello: Hello, secret: Option<&[u8]>) -> Self {
        Self::new(hello, secret, false)
    }

    /// Like [`Greeting::dial`], with any of `secrets`.
    pub fn dial_with(hello: Hello, secrets: Secrets) -> Self {
        let first =
            Self::dial(hello.with_hints(secrets.keys()), secrets.keys().first().map(Vec::as_slice));
        Self { choices: secrets, ..first }
    }

    /// Like [`Greeting::accept`], with any of `secrets`. Those of proxies only open connections for
    /// forwarded commands.
    pub fn accept_with(hello: Hello, secrets: Secrets) -> Self {
        let first = Self::accept(hello, secrets.keys().first().map(Vec::as_slice));
        Self { choices: secrets, ..first }
    }

    fn new(own: Hello, secret: Option<&[u8]>, is_dialer: bool) -> Self {
        let secret = secret.map(<[u8]>::to_vec);
        Self {
            own,
            secret,
            is_dialer,
            choices: Secrets::default(),
            received: Vec::new(),
            unsent: Vec::new(),
            other: None,
            is_done: false,
        }
    }

    /// Returns the bytes that must be sent.
    pub fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.unsent)
    }

    /// Processes received bytes. Returns the other side's hello when the handshake is complete.
    /// Even then, [`Greeting::take_unsent`] may have bytes that must be sent. After
    /// [`GreetingError::Version`], it returns the answer that states this program's version.
    pub fn handle_bytes(&mut self, bytes: &[u8]) -> Result<Option<Hello>, GreetingError> {
        self.received.extend_from_slice(bytes);
        if self.other.is_none() {
            if is_tls(&self.received) {
                return Err(GreetingError::Encrypted);
            }
            versions::check_prefix(&self.received).inspect_err(|error| {
                if !self.is_dialer && matches!(error, GreetingError::Version(_)) {
                    self.unsent = [&self.own.to_bytes()[..], &[0; PROOF_BYTES]].concat();
                }
            })?;
            let Some(hello) = self.received.first_chunk::<HELLO_BYTES>() else { return Ok(None) };
            let hello = Hello::parse(hello)?;
            self.check(&hello)?;
            self.received.drain(..HELLO_BYTES);
            self.other = Some(hello);
            if !self.is_dialer {
                let proxies =
                    (hello.purpose == Purpose::Forwarding).then(|| self.choices.for_proxies());
                let mut allowed =
                    self.choices.keys().iter().chain(proxies.iter().flat_map(Secrets::keys));
                self.secret = allowed.find(|it| hello.hints_at(it)).cloned().or(self.secret.take());
                self.unsent.extend_from_slice(&self.own.to_bytes());
                self.unsent.extend_from_slice(&self.proof(false));
            }
        }
        let Some(proof) = self.received.first_chunk::<PROOF_BYTES>() else { return Ok(None) };
        if self.is_dialer
            && !bool::from(self.proof(false).ct_eq(proof))
            && let [_, newer] = self.choices.keys()
        {
            self.secret = Some(newer.clone());
        }
        let is_known: bool = self.proof(!self.is_dialer).ct_eq(proof).into();
        if !is_known {
            return Err(GreetingError::Secret);
        }
        self.received.drain(..PROOF_BYTES);
        if self.is_dialer {
            self.unsent.extend_from_slice(&self.proof(true));
        }
        self.is_done = true;
        Ok(self.other)
    }

    /// Returns the bytes that were received after the handshake. Panics if it is not complete.
    pub fn into_early(self) -> Vec<u8> {
        assert!(self.is_done, "the handshake is complete");
        self.received
    }

    fn check(&self, other: &Hello) -> Result<(), GreetingError> {
        // Only the dialer checks this, because it reports why there is no connection.
        if self.is_dialer && other.node == self.own.node {
            return Err(GreetingError::Itself);
        }
        if !self.is_dialer && other.shard >= self.own.shards {
            return Err(GreetingError::Shard(other.shard));
        }
        Ok(())
    }

    /// Computes the proof of the dialer or of the acceptor.
    fn proof(&self, of_dialer: bool) -> [u8; PROOF_BYTES] {
        let Some(secret) = &self.secret else { return [0; PROOF_BYTES] };
        let other = self.other.expect("the other hello was received").to_bytes();
        let own = self.own.to_bytes();
        let (dialer, acceptor) = if self.is_dialer { (own, other) } else { (other, own) };
        let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
        mac.update(if of_dialer { b"dialer" } else { b"acceptor" });
        mac.update(&dialer);
        mac.update(&acceptor);
        mac.sign().as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

/// Whether the first bytes of a connection are a TLS handshake record: its type and the version.
fn is_tls(bytes: &[u8]) -> bool {
    matches!(bytes, [0x16, 3, 0..=4, ..])
}

#[cfg(test)]
mod tests {
    use super::{Greeting, GreetingError, HELLO_BYTES, Hello, Purpose};

    pub(super) fn hello(node: u128, shard: u16) -> Hello {
        Hello {
            node,
            incarnation: 3,
            number: node as u8,
            purpose: Purpose::Link,
            shards: 2,
            shard,
            nonce: [node as u8; 32],
        }
    }

    /// Connects both sides and passes the bytes one by one. Returns the last result of each.
    fn exchange(
        mut dialer: Greeting,
        mut acceptor: Greeting,
    ) -> (Result<Option<Hello>, GreetingError>, Result<Option<Hello>, GreetingError>) {
        let (mut dialled, mut accepted) = (Ok(None), Ok(None));
        for _ in 0..3 {
            for byte in dialer.take_unsent() {
                accepted = acceptor.handle_bytes(&[byte]);
                if accepted.is_err() {
                    return (dialled, accepted);
                }
            }
            for byte in acceptor.take_unsent() {
                dialled = dialer.handle_bytes(&[byte]);
                if dialled.is_err() {
                    return (dialled, accepted);
                }
            }
        }
        (dialled, accepted)
    }

    #[test]
    fn both_sides_receive_the_hello_of_the_other() {
        for secret in [None, Some(&b"secret"[..])] {
            let (dialled, accepted) = exchange(
                Greeting::dial(hello(1, 1), secret),
                Greeting::accept(hello(2, 0), secret),
            );
            assert_eq!((dialled, accepted), (Ok(Some(hello(2, 0))), Ok(Some(hello(1, 1)))));
        }
    }

    #[test]
    fn a_node_with_a_secret_refuses_a_wrong_or_missing_one() {
        let cases =
            [(Some(&b"one"[..]), Some(&b"two"[..])), (Some(b"one"), None), (None, Some(b"two"))];
        for (dials, accepts) in cases {
            let (dialled, _) = exchange(
                Greeting::dial(hello(1, 0), dials),
                Greeting::accept(hello(2, 0), accepts),
            );
            assert_eq!(dialled, Err(GreetingError::Secret), "{dials:?} {accepts:?}");
            // An acceptor with a secret also refuses a dialer that does not check the proof.
            let mut acceptor = Greeting::accept(hello(2, 0), Some(b"two"));
            let mut blind = Greeting::dial(hello(1, 0), None);
            acceptor.handle_bytes(&blind.take_unsent()).expect("a hello");
            assert_eq!(acceptor.handle_bytes(&[0; 32]), Err(GreetingError::Secret));
        }
    }

    #[test]
    fn each_kind_of_foreign_peer_has_its_error() {
        let mut acceptor = Greeting::accept(hello(2, 0), None);
        assert_eq!(acceptor.handle_bytes(b"get x\r\n"), Err(GreetingError::Foreign));
        for bytes in [1, 3, 300] {
            let mut encrypted = [0; 300];
            encrypted[..3].copy_from_slice(b"\x16\x03\x01");
            let result = Greeting::accept(hello(2, 0), None).handle_bytes(&encrypted[..bytes]);
            let expected =
                if bytes < 3 { GreetingError::Foreign } else { GreetingError::Encrypted };
            assert_eq!(result, Err(expected), "{bytes}");
        }
        let (dialled, _) =
            exchange(Greeting::dial(hello(2, 0), None), Greeting::accept(hello(2, 0), None));
        assert_eq!(dialled, Err(GreetingError::Itself));
        let (_, accepted) =
            exchange(Greeting::dial(hello(1, 2), None), Greeting::accept(hello(2, 0), None));
        assert_eq!(accepted, Err(GreetingError::Shard(2)));
        let mut later = hello(1, 0).to_bytes();
        later[8] = 9;
        assert_eq!(
            Greeting::accept(hello(2, 0), None).handle_bytes(&later),
            Err(GreetingError::Version(9))
        );
        let mut unknown_purpose = hello(1, 0).to_bytes();
        unknown_purpose[37] = 9;
        let crc = super::crc32c(&unknown_purpose[..HELLO_BYTES - 4]);
        unknown_purpose[HELLO_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(
            Greeting::accept(hello(2, 0), None).handle_bytes(&unknown_purpose),
            Err(GreetingError::Purpose(9))
        );
        for bit in 0..HELLO_BYTES * 8 {
            let mut damaged = hello(1, 0).to_bytes();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(
                Greeting::accept(hello(2, 0), None).handle_bytes(&damaged).is_err(),
                "bit {bit}"
            );
        }
    }
}
