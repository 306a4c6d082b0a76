//! The simulated network: streams between nodes that are delayed, split, disconnected, and
//! occasionally corrupted.

use std::collections::VecDeque;
use std::time::Duration;

use crate::event_counts::EventCounts;
use crate::random::Random;

/// The faults of the simulation. Delays also occur without a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A connection is closed, and its data in flight is lost.
    Cut,
    /// A connection is delayed more than usual.
    Delay,
    /// Some bits are flipped.
    Flip,
    /// Bytes are missing.
    Truncate,
    /// Bytes are duplicated.
    Duplicate,
    /// Two pieces are swapped.
    Reorder,
    /// Some nodes can't reach some others.
    NetworkSplit,
    /// A replica restarts without its memory.
    ReplicaCrash,
    /// A primary loses its memory; the most advanced replica is promoted.
    Failover,
    /// A primary is paused, replaced, and returns.
    Demotion,
    /// A primary restarts without its memory, and remains the primary.
    EmptyPrimary,
    /// A node is paused for longer than the timeout of its peers.
    Pause,
    /// A wall clock jumps.
    ClockJump,
}

impl Fault {
    /// All of them, in order.
    pub const ALL: [Fault; 13] = [
        Fault::Cut,
        Fault::Delay,
        Fault::Flip,
        Fault::Truncate,
        Fault::Duplicate,
        Fault::Reorder,
        Fault::NetworkSplit,
        Fault::ReplicaCrash,
        Fault::Failover,
        Fault::Demotion,
        Fault::EmptyPrimary,
        Fault::Pause,
        Fault::ClockJump,
    ];
}

/// One direction of a connection: pieces with the time at which they arrive.
#[derive(Default)]
struct Pipe {
    pieces: VecDeque<(Duration, Vec<u8>)>,
    last_due: Duration,
}

/// A connection between two nodes.
struct Connection {
    nodes: [usize; 2],
    pipes: [Pipe; 2],
    is_cut: bool,
    /// The corruption to apply to the next send.
    damage: Option<Fault>,
    slow_until: Duration,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    connection: usize,
    side: usize,
}

/// All connections.
#[derive(Default)]
pub struct Network {
    connections: Vec<Connection>,
    /// Pairs of nodes that can't reach each other, and until when.
    separations: Vec<([usize; 2], Duration)>,
    pub counts: EventCounts,
    /// A hash of everything that was sent, in order.
    pub trace: u64,
    pub random: Random,
}

/// Maximum latency of a connection, without and with [`Fault::Delay`].
const LATENCY_MICROS_MAX: u64 = 2_000;
const DELAYED_LATENCY_MICROS_MAX: u64 = 200_000;

impl Network {
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed), ..Self::default() }
    }

    pub fn is_separated(&self, nodes: [usize; 2], at: Duration) -> bool {
        let same = |pair: [usize; 2]| pair == nodes || pair == [nodes[1], nodes[0]];
        self.separations.iter().any(|(pair, until)| same(*pair) && at < *until)
    }

    /// Blocks all traffic between two nodes until the given time.
    pub fn separate(&mut self, nodes: [usize; 2], until: Duration) {
        self.separations.push((nodes, until));
    }

    /// Ends all separations, delays and pending corruptions.
    pub fn heal(&mut self) {
        self.separations.clear();
        self.connections.iter_mut().for_each(|connection| {
            connection.damage = None;
            connection.slow_until = Duration::ZERO;
        });
    }

    /// Opens a connection. Returns the end of the node that dials, and then that of the other one.
    pub fn connect(&mut self, nodes: [usize; 2]) -> (Endpoint, Endpoint) {
        let pipes = Default::default();
        self.connections.push(Connection {
            nodes,
            pipes,
            is_cut: false,
            damage: None,
            slow_until: Duration::ZERO,
        });
        let connection = self.connections.len() - 1;
        (Endpoint { connection, side: 0 }, Endpoint { connection, side: 1 })
    }

    /// Closes every connection of a node.
    pub fn cut_all(&mut self, node: usize) {
        let of_node =
            self.connections.iter_mut().filter(|connection| connection.nodes.contains(&node));
        of_node.for_each(Connection::cut);
    }

    pub fn cut(&mut self, end: Endpoint) {
        self.connections[end.connection].cut();
    }

    /// Applies a fault to one open connection. Returns false if there is none.
    pub fn apply_fault(&mut self, fault: Fault, at: Duration) -> bool {
        let open: Vec<usize> = (0..self.connections.len())
            .filter(|connection| !self.connections[*connection].is_cut)
            .collect();
        if open.is_empty() {
            return false;
        }
        let connection = &mut self.connections[open[self.random.below(open.len() as u64) as usize]];
        match fault {
            Fault::Cut => connection.cut(),
            Fault::Delay => connection.slow_until = at + Duration::from_millis(500),
            damage => {
                // It is counted when it affects data.
                connection.damage = Some(damage);
                return true;
            }
        }
        self.counts.record_fault(fault);
        true
    }

    pub fn send(&mut self, end: Endpoint, bytes: &[u8], at: Duration) {
        self.trace = mix(
            mix(self.trace, end.connection as u64 * 2 + end.side as u64),
            u64::from(ringcache_engine::checksum::crc32c(bytes)),
        );
        let Self { connections, random, counts, .. } = self;
        let connection = &mut connections[end.connection];
        if connection.is_cut {
            return;
        }
        let mut bytes = bytes.to_vec();
        if let Some(fault) = connection.damage.take() {
            let before = bytes.clone();
            damage(fault, &mut bytes, random);
            if bytes != before {
                counts.record_fault(fault);
            }
        }
        let latency_max = if at < connection.slow_until {
            DELAYED_LATENCY_MICROS_MAX
        } else {
            LATENCY_MICROS_MAX
        };
        let pipe = &mut connection.pipes[end.side];
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let length = if random.one_in(4) {
                1 + random.below(rest.len() as u64) as usize
            } else {
                rest.len()
            };
            let (piece, remainder) = rest.split_at(length);
            pipe.last_due =
                pipe.last_due.max(at + Duration::from_micros(random.below(latency_max)));
            pipe.pieces.push_back((pipe.last_due, piece.to_vec()));
            rest = remainder;
        }
    }

    /// The data that has arrived; `None` if the connection is closed.
    pub fn receive(&mut self, end: Endpoint, at: Duration) -> Option<Vec<u8>> {
        if self.connections[end.connection].is_cut {
            return None;
        }
        let mut bytes = Vec::new();
        if !self.separations.is_empty()
            && self.is_separated(self.connections[end.connection].nodes, at)
        {
            return Some(bytes);
        }
        let pieces = &mut self.connections[end.connection].pipes[1 - end.side].pieces;
        while pieces.front().is_some_and(|(due, _)| *due <= at) {
            bytes.extend(pieces.pop_front().expect("checked before").1);
        }
        Some(bytes)
    }
}

impl Connection {
    fn cut(&mut self) {
        self.is_cut = true;
        self.pipes = Default::default();
    }
}

fn damage(fault: Fault, bytes: &mut Vec<u8>, random: &mut Random) {
    let length = bytes.len() as u64;
    let mut offset = || random.below(length) as usize;
    let (one, two) = (offset(), offset());
    // Data is sent in whole frames. If all of it is lost or duplicated, no checksum detects that.
    let is_whole = matches!(fault, Fault::Truncate | Fault::Duplicate) && random.one_in(3);
    let (from, to) = if is_whole { (0, bytes.len()) } else { (one.min(two), one.max(two)) };
    match fault {
        Fault::Flip => bytes[one] ^= 1 << (two % 8),
        Fault::Truncate => drop(bytes.drain(from..to)),
        Fault::Duplicate => {
            let again = bytes[from..to].to_vec();
            bytes.splice(to..to, again);
        }
        _ => bytes[from..].rotate_left(to - from),
    }
}

/// One step of a hash over numbers.
pub fn mix(hash: u64, number: u64) -> u64 {
    (hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95)
}
