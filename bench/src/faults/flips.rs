//! Flips bits in the data between two nodes, one at a time on each link, and waits until a node
//! detects each of them: it requests the batch again, or the link ends. Undetected flips are
//! counted, and their number must be zero.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ringcache_replication::wire::frame::{FLAG_REWOUND, FrameKind, HEADER_BYTES};

use super::group::Cluster;
use super::plan::{Kind, Mode, Plan};
use super::writers::Writers;
use crate::error::BenchError;
use crate::progress::announce;
use crate::proxy::{DataHandler, HandlerFactory, Piece};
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
struct Count {
    flips: AtomicU64,
    nacked: AtomicU64,
    ended: AtomicU64,
    unseen: AtomicU64,
}

/// The counts of all flips.
#[derive(Debug)]
pub struct Tally {
    goal: AtomicU64,
    flips: AtomicU64,
    connections: AtomicU64,
    counts: [Count; 6],
}

impl Tally {
    fn count(&self, (part, way): (Part, Direction)) -> &Count {
        &self.counts[part as usize * 2 + way as usize]
    }

    /// Counts one more flip and returns true, unless the goal is reached.
    fn begin(&self, place: (Part, Direction)) -> bool {
        let goal = self.goal.load(Ordering::Relaxed);
        let begun = self.flips.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |flips| {
            (flips < goal).then_some(flips + 1)
        });
        self.count(place).flips.fetch_add(u64::from(begun.is_ok()), Ordering::Relaxed);
        begun.is_ok()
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
            for way in [Direction::ToPrimary, Direction::ToReplica] {
                let Count { flips, nacked, ended, unseen } = self.count((part, way));
                let [flips, nacked, ended, unseen] =
                    [flips, nacked, ended, unseen].map(|count| count.load(Ordering::Relaxed));
                let (part, way) = (format!("{part:?}").to_lowercase(), format!("{way:?}"));
                writeln!(text, "{part:<9} {way:<11} {flips:>8} {nacked:>8} {ended:>8} {unseen:>8}")
                    .expect("writing to a String can't fail");
            }
        }
        text
    }
}

/// Creates the handlers that flip bits in both directions of each connection.
pub fn handlers(tally: &Arc<Tally>) -> Box<HandlerFactory> {
    let tally = Arc::clone(tally);
    Box::new(move || {
        let seed = tally.connections.fetch_add(1, Ordering::Relaxed);
        let watch = FlipState {
            open: None,
            pause: PAUSE_FIRST,
            next: Direction::ToReplica,
            is_thrown_away: false,
            random: Random::new(seed),
        };
        let watch = Arc::new(Mutex::new(watch));
        [Direction::ToPrimary, Direction::ToReplica].map(|way| {
            Box::new(BitFlipper { way, watch: Arc::clone(&watch), tally: Arc::clone(&tally) })
                as Box<dyn DataHandler>
        })
    })
}

/// The state that both directions of a connection share.
struct FlipState {
    /// The last flip, until a node detects it.
    open: Option<((Part, Direction), Instant)>,
    /// Frames to the replica before the next flip, so that some arrive intact.
    pause: u32,
    /// The direction of the next flip.
    next: Direction,
    /// Whether the replica discards everything until the batch that it has requested again arrives.
    /// It would not detect a flip in discarded data.
    is_thrown_away: bool,
    random: Random,
}

struct BitFlipper {
    way: Direction,
    watch: Arc<Mutex<FlipState>>,
    tally: Arc<Tally>,
}

impl BitFlipper {
    fn watch(&self) -> MutexGuard<'_, FlipState> {
        self.watch.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DataHandler for BitFlipper {
    fn is_framed(&self) -> bool {
        true
    }

    fn handle(&mut self, piece: Piece) -> Vec<u8> {
        let mut watch = self.watch();
        let is_nack = piece.is_frame && piece.bytes[4] == FrameKind::Nack as u8;
        if self.way == Direction::ToPrimary && is_nack {
            watch.is_thrown_away = true;
            if let Some((place, _)) = watch.open.take() {
                self.tally.count(place).nacked.fetch_add(1, Ordering::Relaxed);
            }
            return piece.bytes;
        }
        watch.give_up_old(&self.tally);
        if watch.open.is_some() || !watch.is_due(&piece, self.way) {
            return piece.bytes;
        }
        let (place, bit) = watch.aim(&piece, self.way);
        let mut bytes = piece.bytes;
        if self.tally.begin(place) {
            bytes[bit / 8] ^= 1 << (bit % 8);
            watch.open = Some((place, Instant::now()));
        }
        bytes
    }

    fn rest(&mut self) -> Vec<u8> {
        self.watch().give_up_old(&self.tally);
        Vec::new()
    }

    fn end(&mut self) {
        if let Some((place, _)) = self.watch().open.take() {
            self.tally.count(place).ended.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl FlipState {
    /// Whether a bit of this chunk must be flipped.
    fn is_due(&mut self, piece: &Piece, way: Direction) -> bool {
        if !piece.is_frame {
            return self.random.below(GREETING_ONE_IN) == 0;
        }
        if way == Direction::ToReplica {
            self.pause = self.pause.saturating_sub(1);
            self.is_thrown_away &= piece.bytes[5] & FLAG_REWOUND == 0;
        }
        self.pause == 0 && way == self.next && !(way == Direction::ToReplica && self.is_thrown_away)
    }

    /// Chooses the bit to flip, and the time and direction of the next flip.
    fn aim(&mut self, piece: &Piece, way: Direction) -> ((Part, Direction), usize) {
        self.pause = 1 + self.random.below(PAUSE_MAX);
        self.next = if self.random.below(TO_PRIMARY_ONE_IN) == 0 {
            Direction::ToPrimary
        } else {
            Direction::ToReplica
        };
        let bits = piece.bytes.len() as u32 * 8;
        let header = HEADER_BYTES as u32 * 8;
        let bit = match self.random.below(4) {
            0 => self.random.below(header.min(bits)),
            1 => self.random.below((header + FRONT_BITS).min(bits)),
            _ => self.random.below(bits),
        };
        let part = match piece.is_frame {
            false => Part::Greeting,
            true if bit < header => Part::Header,
            true => Part::Payload,
        };
        ((part, way), bit as usize)
    }

    fn give_up_old(&mut self, tally: &Tally) {
        if let Some((place, _)) = self.open.take_if(|(_, at)| at.elapsed() > NOTICE_TIME_MAX) {
            tally.count(place).unseen.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Flips `goal` bits, half of them with compression, and prints the outcomes. Exit code 1 if a flip
/// was not detected, or if records are wrong afterwards.
pub fn run(goal: u64, seed: u64, ringcached: &Path, folder: &Path) -> Result<(), BenchError> {
    let tally = Arc::new(Tally {
        goal: AtomicU64::new(0),
        flips: AtomicU64::new(0),
        connections: AtomicU64::new(seed << 32),
        counts: Default::default(),
    });
    let mut wrong = Vec::new();
    let mut time = Duration::ZERO;
    for compress in [false, true] {
        tally.goal.store(if compress { goal } else { goal / 2 }, Ordering::Relaxed);
        let plan = Plan {
            kind: Kind::Flip,
            seed,
            mode: Mode::Async,
            workers: vec![LINKS, 3],
            compress,
            writers: 3,
            faults: 0,
        };
        let mut cluster = Cluster::start(&plan, ringcached, folder, Some(&tally))?;
        time += flip_bits(&tally, &plan, &mut cluster, &mut wrong)?;
        wrong.extend(cluster.nodes.iter().filter_map(|node| node.log().panic()));
    }
    let flips = tally.flips.load(Ordering::Relaxed);
    let rate = flips as f64 / time.as_secs_f64();
    let text =
        format!("{}{flips} flips, {rate:.0} per second, {} unseen", tally.text(), tally.unseen());
    crate::report::print(&text)?;
    if tally.unseen() > 0 {
        wrong.insert(0, format!("{} flips were not detected", tally.unseen()));
    }
    if wrong.is_empty() {
        return Ok(());
    }
    wrong.truncate(WRONG_TOLD);
    Err(BenchError::Violated(wrong.join("\n")))
}

/// Writes until all bits are flipped and both nodes have the same records. Returns the time until
/// the last flip.
fn flip_bits(
    tally: &Tally,
    plan: &Plan,
    cluster: &mut Cluster,
    wrong: &mut Vec<String>,
) -> Result<Duration, BenchError> {
    let mut writers = Writers::start(plan.writers, cluster.primary().target(), plan.seed);
    let keys = writers.keys().end;
    let goal = tally.goal.load(Ordering::Relaxed);
    let begun = Instant::now();
    let (mut flips, mut moved) = (0, begun);
    while flips < goal {
        cluster.linger(LOOK_TIME, keys, wrong)?;
        let now = tally.flips.load(Ordering::Relaxed);
        if now > flips {
            (flips, moved) = (now, Instant::now());
            announce(&format!("{flips} of {goal} bits"));
        } else if moved.elapsed() > STILL_TIME_MAX {
            return Err(BenchError::Violated(format!(
                "the links transfer nothing after {flips} flips"
            )));
        }
    }
    let time = begun.elapsed();
    writers.stop();
    cluster.await_followed()?;
    wrong.extend(cluster.await_equal(keys)?);
    let shown = cluster.read(cluster.primary, 0..keys)?;
    let mut paused = writers.pause();
    let judgement = paused.judge(&shown);
    wrong.extend(judgement.stories.into_iter().chain(judgement.wrong).chain(paused.take().1));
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
const NOTICE_TIME_MAX: Duration = Duration::from_secs(3);
const LOOK_TIME: Duration = Duration::from_millis(250);
const WRONG_TOLD: usize = 10;
const STILL_TIME_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use ringcache_replication::wire::frame::push;

    use super::*;

    fn tally(goal: u64) -> Arc<Tally> {
        let none = || AtomicU64::new(0);
        Arc::new(Tally {
            goal: AtomicU64::new(goal),
            flips: none(),
            connections: none(),
            counts: Default::default(),
        })
    }

    fn frame(kind: FrameKind) -> Piece {
        let mut bytes = Vec::new();
        push(&mut bytes, kind, 0, 0, b"some payload");
        Piece { bytes, is_frame: true }
    }

    #[test]
    fn one_bit_at_a_time_is_flipped_until_it_is_detected() {
        let tally = tally(2);
        let [mut to_primary, mut to_replica] = handlers(&tally)();
        (1..PAUSE_FIRST).for_each(|_| {
            assert_eq!(
                to_replica.handle(frame(FrameKind::Welcome)),
                frame(FrameKind::Welcome).bytes
            )
        });
        let mut send = |flags| {
            let mut piece = frame(FrameKind::Records);
            piece.bytes[5] = flags;
            let whole = piece.bytes.clone();
            let sent = to_replica.handle(piece);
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
        let turned: u32 = (0..20)
            .map(|_| {
                to_primary.handle(frame(FrameKind::Ack));
                send(FLAG_REWOUND)
            })
            .sum();
        to_primary.end();
        to_replica.end();
        let sum = |of: fn(&Count) -> &AtomicU64| {
            tally.counts.iter().map(|count| of(count).load(Ordering::Relaxed)).sum::<u64>()
        };
        assert_eq!((sum(|count| &count.flips), sum(|count| &count.nacked)), (2, 1));
        assert_eq!((sum(|count| &count.ended), tally.unseen()), (1, 0));
        assert!(turned <= 1, "the other flip may be in the other direction");
    }
}
