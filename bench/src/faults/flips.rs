//! Flips bits in the data between two nodes, one at a time on each link, and waits until a node
//! detects each of them: it requests the batch again, or the link ends. Undetected flips are
//! counted, and their number must be zero.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ringcache_replication::wire::frame::{FLAG_REWOUND, FrameKind, HEADER_BYTES};
use ringcache_test_support::proxy::{DataHandler, FrameSizes, HandlerFactory, ProxyChunk};
use ringcache_test_support::server::Directory;

use super::group::{FRAME_SIZES, ReplicationGroup};
use super::plan::{FaultKind, FaultPlan, WriteMode};
use crate::error::BenchError;
use crate::progress::print_status;
use crate::random::Random;

/// The part of a link's data in which a bit is flipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Greeting,
    Header,
    Payload,
}

/// The direction of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    ToPrimary,
    ToReplica,
}

/// The outcomes of the flips in one part and one direction.
#[derive(Debug, Default)]
struct FlipOutcomes {
    flips: AtomicU64,
    nacked: AtomicU64,
    ended: AtomicU64,
    unseen: AtomicU64,
}

/// The counts of all flips.
#[derive(Debug)]
pub struct FlipCounters {
    goal: AtomicU64,
    flips: AtomicU64,
    connections: AtomicU64,
    counts: [FlipOutcomes; 6],
}

impl FlipCounters {
    fn count(&self, (part, direction): (Part, Direction)) -> &FlipOutcomes {
        &self.counts[part as usize * 2 + direction as usize]
    }

    /// Counts one more flip and returns true, unless the goal is reached.
    fn begin(&self, location: (Part, Direction)) -> bool {
        let goal = self.goal.load(Ordering::Relaxed);
        let counted = self.flips.try_update(Ordering::Relaxed, Ordering::Relaxed, |flips| {
            (flips < goal).then_some(flips + 1)
        });
        self.count(location).flips.fetch_add(u64::from(counted.is_ok()), Ordering::Relaxed);
        counted.is_ok()
    }

    fn unseen(&self) -> u64 {
        self.counts.iter().map(|count| count.unseen.load(Ordering::Relaxed)).sum()
    }

    fn text(&self) -> String {
        let mut text = format!(
            "{:<9} {:<11} {:>8} {:>8} {:>8} {:>8}\n",
            "part", "way", "flips", "nacked", "ended", "unseen"
        );
        for part in [Part::Greeting, Part::Header, Part::Payload] {
            for direction in [Direction::ToPrimary, Direction::ToReplica] {
                let FlipOutcomes { flips, nacked, ended, unseen } = self.count((part, direction));
                let [flips, nacked, ended, unseen] =
                    [flips, nacked, ended, unseen].map(|count| count.load(Ordering::Relaxed));
                let (part, direction) =
                    (format!("{part:?}").to_lowercase(), format!("{direction:?}"));
                writeln!(
                    text,
                    "{part:<9} {direction:<11} {flips:>8} {nacked:>8} {ended:>8} {unseen:>8}"
                )
                .expect("writing to a String can't fail");
            }
        }
        text
    }
}

/// Creates the handlers that flip bits in both directions of each connection.
fn handlers(counters: &Arc<FlipCounters>) -> Box<HandlerFactory> {
    let counters = Arc::clone(counters);
    Box::new(move || {
        let seed = counters.connections.fetch_add(1, Ordering::Relaxed);
        let state = FlipState {
            undetected: None,
            pause: PAUSE_FIRST,
            next: Direction::ToReplica,
            is_discarding: false,
            random: Random::new(seed),
        };
        let state = Arc::new(Mutex::new(state));
        [Direction::ToPrimary, Direction::ToReplica].map(|direction| {
            Box::new(BitFlipper {
                direction,
                state: Arc::clone(&state),
                counters: Arc::clone(&counters),
            }) as Box<dyn DataHandler>
        })
    })
}

/// The state that both directions of a connection share.
struct FlipState {
    /// The last flip, until a node detects it.
    undetected: Option<((Part, Direction), Instant)>,
    /// Frames to the replica before the next flip, so that some arrive intact.
    pause: u32,
    /// The direction of the next flip.
    next: Direction,
    /// Whether the replica discards everything until the batch that it has requested again arrives.
    /// It would not detect a flip in discarded data.
    is_discarding: bool,
    random: Random,
}

struct BitFlipper {
    direction: Direction,
    state: Arc<Mutex<FlipState>>,
    counters: Arc<FlipCounters>,
}

impl BitFlipper {
    fn state(&self) -> MutexGuard<'_, FlipState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DataHandler for BitFlipper {
    fn frames(&self) -> Option<FrameSizes> {
        Some(FRAME_SIZES)
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        let mut state = self.state();
        let is_nack = chunk.is_frame && chunk.bytes[4] == FrameKind::Nack as u8;
        if self.direction == Direction::ToPrimary && is_nack {
            state.is_discarding = true;
            if let Some((location, _)) = state.undetected.take() {
                self.counters.count(location).nacked.fetch_add(1, Ordering::Relaxed);
            }
            return chunk.bytes;
        }
        state.expire_undetected(&self.counters);
        if state.undetected.is_some() || !state.is_due(&chunk, self.direction) {
            return chunk.bytes;
        }
        let (location, bit) = state.choose_bit(&chunk, self.direction);
        let mut bytes = chunk.bytes;
        if self.counters.begin(location) {
            bytes[bit / 8] ^= 1 << (bit % 8);
            state.undetected = Some((location, Instant::now()));
        }
        bytes
    }

    fn flush(&mut self) -> Vec<u8> {
        self.state().expire_undetected(&self.counters);
        Vec::new()
    }

    fn end(&mut self) {
        if let Some((location, _)) = self.state().undetected.take() {
            self.counters.count(location).ended.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl FlipState {
    /// Whether a bit of this chunk must be flipped.
    fn is_due(&mut self, chunk: &ProxyChunk, direction: Direction) -> bool {
        if !chunk.is_frame {
            return self.random.below(GREETING_ONE_IN) == 0;
        }
        if direction == Direction::ToReplica {
            self.pause = self.pause.saturating_sub(1);
            self.is_discarding &= chunk.bytes[5] & FLAG_REWOUND == 0;
        }
        self.pause == 0
            && direction == self.next
            && !(direction == Direction::ToReplica && self.is_discarding)
    }

    /// Chooses the bit to flip, and the time and direction of the next flip.
    fn choose_bit(
        &mut self,
        chunk: &ProxyChunk,
        direction: Direction,
    ) -> ((Part, Direction), usize) {
        self.pause = 1 + self.random.below(PAUSE_MAX);
        self.next = if self.random.below(TO_PRIMARY_ONE_IN) == 0 {
            Direction::ToPrimary
        } else {
            Direction::ToReplica
        };
        let bits = chunk.bytes.len() as u32 * 8;
        let header = HEADER_BYTES as u32 * 8;
        let bit = match self.random.below(4) {
            0 => self.random.below(header.min(bits)),
            1 => self.random.below((header + FRONT_BITS).min(bits)),
            _ => self.random.below(bits),
        };
        let part = match chunk.is_frame {
            false => Part::Greeting,
            true if bit < header => Part::Header,
            true => Part::Payload,
        };
        ((part, direction), bit as usize)
    }

    fn expire_undetected(&mut self, counters: &FlipCounters) {
        if let Some((location, _)) =
            self.undetected.take_if(|(_, at)| at.elapsed() > DETECTION_TIME_MAX)
        {
            counters.count(location).unseen.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Flips `goal` bits, half of them with compression, and prints the outcomes. Exit code 1 if a flip
/// was not detected, or if records are wrong afterwards.
pub fn run(goal: u64, seed: u64, ringcached: &Path, folder: &Directory) -> Result<(), BenchError> {
    let counters = Arc::new(FlipCounters {
        goal: AtomicU64::new(0),
        flips: AtomicU64::new(0),
        connections: AtomicU64::new(seed << 32),
        counts: Default::default(),
    });
    let mut violations = Vec::new();
    let mut time = Duration::ZERO;
    for compress in [false, true] {
        counters.goal.store(if compress { goal } else { goal / 2 }, Ordering::Relaxed);
        let plan = FaultPlan {
            kind: FaultKind::Flip,
            seed,
            mode: WriteMode::Async,
            workers: vec![LINKS, 3],
            compress,
            writers: 3,
            faults: 0,
        };
        let mut group =
            ReplicationGroup::start(&plan, ringcached, folder, Some(&|| handlers(&counters)))?;
        time += flip_bits(&counters, &plan, &mut group, &mut violations)?;
        violations.extend(group.nodes.iter().filter_map(|node| node.panic()));
    }
    let flips = counters.flips.load(Ordering::Relaxed);
    let rate = flips as f64 / time.as_secs_f64();
    let text = format!(
        "{}{flips} flips, {rate:.0} per second, {} unseen",
        counters.text(),
        counters.unseen()
    );
    crate::report::print(&text)?;
    if counters.unseen() > 0 {
        violations.insert(0, format!("{} flips were not detected", counters.unseen()));
    }
    if violations.is_empty() {
        return Ok(());
    }
    violations.truncate(REPORTED_MAX);
    Err(BenchError::Violation(violations.join("\n")))
}

/// Writes until all bits are flipped and both nodes have the same records. Returns the time until
/// the last flip.
fn flip_bits(
    counters: &FlipCounters,
    plan: &FaultPlan,
    group: &mut ReplicationGroup,
    violations: &mut Vec<String>,
) -> Result<Duration, BenchError> {
    let mut writers = group.start_writers(plan);
    let keys = writers.keys().end;
    let goal = counters.goal.load(Ordering::Relaxed);
    let started = Instant::now();
    let (mut flips, mut last_progress) = (0, started);
    while flips < goal {
        group.wait_and_sample(CHECK_INTERVAL, keys, violations)?;
        let now = counters.flips.load(Ordering::Relaxed);
        if now > flips {
            (flips, last_progress) = (now, Instant::now());
            print_status(&format!("{flips} of {goal} bits"));
        } else if last_progress.elapsed() > STALL_TIME_MAX {
            return Err(BenchError::Violation(format!(
                "the links transfer nothing after {flips} flips"
            )));
        }
    }
    let time = started.elapsed();
    writers.stop();
    group.await_followed()?;
    violations.extend(group.await_equal(keys)?);
    let observed = group.read(group.primary, 0..keys)?;
    let mut paused = writers.pause();
    let discrepancies = paused.check_records(&observed);
    violations.extend(discrepancies.problems().into_iter().chain(paused.take().violations));
    Ok(time)
}

/// Number of the primary's shards, each with its own link. After a flip, a link may pause before it
/// connects again. Meanwhile, the others are tested.
const LINKS: u32 = 12;
const GREETING_ONE_IN: u32 = 20;
const TO_PRIMARY_ONE_IN: u32 = 5;
const PAUSE_MAX: u32 = 3;
/// Frames before the first flip. After a complete handshake, a link connects again sooner.
const PAUSE_FIRST: u32 = 4;
/// The bits after the frame's header: position, length, and the header of the first record.
const FRONT_BITS: u32 = 64 * 8;
/// Longer than the timeout of a link.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const REPORTED_MAX: usize = 10;
const STALL_TIME_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use ringcache_replication::wire::frame::push;

    use super::*;

    fn counters(goal: u64) -> Arc<FlipCounters> {
        let none = || AtomicU64::new(0);
        Arc::new(FlipCounters {
            goal: AtomicU64::new(goal),
            flips: none(),
            connections: none(),
            counts: Default::default(),
        })
    }

    fn frame(kind: FrameKind) -> ProxyChunk {
        let mut bytes = Vec::new();
        push(&mut bytes, kind, 0, 0, b"some payload");
        ProxyChunk { bytes, is_frame: true }
    }

    #[test]
    fn one_bit_at_a_time_is_flipped_until_it_is_detected() {
        let counters = counters(2);
        let [mut to_primary, mut to_replica] = handlers(&counters)();
        (1..PAUSE_FIRST).for_each(|_| {
            assert_eq!(
                to_replica.handle(frame(FrameKind::Welcome)),
                frame(FrameKind::Welcome).bytes
            )
        });
        let mut send = |flags| {
            let mut chunk = frame(FrameKind::Records);
            chunk.bytes[5] = flags;
            let whole = chunk.bytes.clone();
            let sent = to_replica.handle(chunk);
            sent.iter().zip(&whole).map(|(sent, was)| (sent ^ was).count_ones()).sum::<u32>()
        };
        assert_eq!(
            [send(0), send(0), send(0)],
            [1, 0, 0],
            "the second flip waits until the first one is detected"
        );
        to_primary.handle(frame(FrameKind::Ack));
        assert_eq!(send(0), 0);
        to_primary.handle(frame(FrameKind::Nack));
        let more: u32 = (0..10).map(|_| send(0)).sum();
        assert_eq!(more, 0, "the replica discards data until the batch is repeated");
        let flipped: u32 = (0..20)
            .map(|_| {
                to_primary.handle(frame(FrameKind::Ack));
                send(FLAG_REWOUND)
            })
            .sum();
        to_primary.end();
        to_replica.end();
        let sum = |of: fn(&FlipOutcomes) -> &AtomicU64| {
            counters.counts.iter().map(|count| of(count).load(Ordering::Relaxed)).sum::<u64>()
        };
        assert_eq!((sum(|count| &count.flips), sum(|count| &count.nacked)), (2, 1));
        assert_eq!((sum(|count| &count.ended), counters.unseen()), (1, 0));
        assert!(flipped <= 1, "the other flip may be in the other direction");
    }
}
