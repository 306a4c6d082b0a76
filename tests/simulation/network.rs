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
    Rift,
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
        Fault::Rift,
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
    /// What happens to the next bytes.
    damage: Option<Fault>,
    slow_until: Duration,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct End {
    wire: usize,
    side: usize,
}

/// All connections.
#[derive(Default)]
pub struct Network {
    wires: Vec<Connection>,
    /// Pairs of nodes that can't reach each other, and until when.
    separations: Vec<([usize; 2], Duration)>,
    pub tally: EventCounts,
    /// A hash of everything that was sent, in order.
    pub trace: u64,
    pub random: Random,
}

const LATE_MICROS: u64 = 2_000;
const VERY_LATE_MICROS: u64 = 200_000;

impl Network {
    pub fn new(seed: u64) -> Self {
        Self { random: Random(seed), ..Self::default() }
    }

    pub fn is_apart(&self, nodes: [usize; 2], at: Duration) -> bool {
        let same = |pair: [usize; 2]| pair == nodes || pair == [nodes[1], nodes[0]];
        self.separations.iter().any(|(pair, until)| same(*pair) && at < *until)
    }

    pub fn part(&mut self, nodes: [usize; 2], until: Duration) {
        self.separations.push((nodes, until));
    }

    pub fn heal(&mut self) {
        self.separations.clear();
        self.wires.iter_mut().for_each(|wire| {
            wire.damage = None;
            wire.slow_until = Duration::ZERO;
        });
    }

    /// Opens a connection. Returns the end of the node that dials, and then that of the other one.
    pub fn connect(&mut self, nodes: [usize; 2]) -> (End, End) {
        let pipes = Default::default();
        self.wires.push(Connection {
            nodes,
            pipes,
            is_cut: false,
            damage: None,
            slow_until: Duration::ZERO,
        });
        let wire = self.wires.len() - 1;
        (End { wire, side: 0 }, End { wire, side: 1 })
    }

    /// Closes every connection of a node.
    pub fn cut_all(&mut self, node: usize) {
        let of_node = self.wires.iter_mut().filter(|wire| wire.nodes.contains(&node));
        of_node.for_each(Connection::cut);
    }

    pub fn cut(&mut self, end: End) {
        self.wires[end.wire].cut();
    }

    /// Applies a fault to one open connection. Returns false if there is none.
    pub fn apply_fault(&mut self, fault: Fault, at: Duration) -> bool {
        let open: Vec<usize> =
            (0..self.wires.len()).filter(|wire| !self.wires[*wire].is_cut).collect();
        if open.is_empty() {
            return false;
        }
        let wire = &mut self.wires[open[self.random.below(open.len() as u64) as usize]];
        match fault {
            Fault::Cut => wire.cut(),
            Fault::Delay => wire.slow_until = at + Duration::from_millis(500),
            damage => {
                // It is counted when it affects data.
                wire.damage = Some(damage);
                return true;
            }
        }
        self.tally.fault(fault);
        true
    }

    pub fn send(&mut self, end: End, bytes: &[u8], at: Duration) {
        self.trace = mix(
            mix(self.trace, end.wire as u64 * 2 + end.side as u64),
            u64::from(crc32c::crc32c(bytes)),
        );
        let Self { wires, random, tally, .. } = self;
        let wire = &mut wires[end.wire];
        if wire.is_cut {
            return;
        }
        let mut bytes = bytes.to_vec();
        if let Some(fault) = wire.damage.take() {
            let before = bytes.clone();
            damage(fault, &mut bytes, random);
            if bytes != before {
                tally.fault(fault);
            }
        }
        let most = if at < wire.slow_until { VERY_LATE_MICROS } else { LATE_MICROS };
        let pipe = &mut wire.pipes[end.side];
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let length = if random.one_in(4) {
                1 + random.below(rest.len() as u64) as usize
            } else {
                rest.len()
            };
            let (piece, behind) = rest.split_at(length);
            pipe.last_due = pipe.last_due.max(at + Duration::from_micros(random.below(most)));
            pipe.pieces.push_back((pipe.last_due, piece.to_vec()));
            rest = behind;
        }
    }

    /// The data that has arrived; `None` if the connection is closed.
    pub fn receive(&mut self, end: End, at: Duration) -> Option<Vec<u8>> {
        if self.wires[end.wire].is_cut {
            return None;
        }
        let mut bytes = Vec::new();
        if !self.separations.is_empty() && self.is_apart(self.wires[end.wire].nodes, at) {
            return Some(bytes);
        }
        let pieces = &mut self.wires[end.wire].pipes[1 - end.side].pieces;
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
    let mut place = || random.below(length) as usize;
    let (one, two) = (place(), place());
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
