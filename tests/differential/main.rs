//! Sends random pipelined commands to a stock memcached and to `ringcached`, and compares the
//! replies byte for byte, except for known differences.
//!
//! `cargo test` includes a short run. A long one:
//!
//! ```text
//! export RINGCACHE_DIFFERENTIAL_COMMANDS=1000000
//! cargo test -p ringcache-node --test differential -- --nocapture
//! ```
//!
//! `RINGCACHE_DIFFERENTIAL_SEED` repeats a run. A difference is reduced to a few commands before it
//! is shown. The test uses the first `memcached` in `PATH`. A timer in memcached's main thread
//! updates its clock, so seconds can differ if that thread gets too little CPU time.

/// Random frames of the binary protocol.
mod binary;
/// Random commands.
mod commands;
/// Known differences, by name.
mod exceptions;
/// The possible lengths of numbers that became shorter.
mod padding;
/// Random numbers from a seed.
/// Compares replies.
mod replies;
/// Reduces a difference to the few commands that cause it.
mod shrink;

use ringcache_test_support::{frames, server};

use std::collections::VecDeque;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use commands::{Command, Commands, StockVersion};
use exceptions::{Exception, ExceptionCounts};
use replies::{Side, Uniques, compare};
use ringcache_test_support::random::Random;
use server::{Connection, Directory, Server};

/// Disables the threads that move items in the background. They hold references to items, and
/// memcached pads a shorter number in place only if there are none.
const STOCK_FLAGS: [&str; 4] = ["-m", "256", "-o", "no_lru_maintainer,no_lru_crawler"];
/// Default number of commands for each seed.
const COMMANDS_SHORT: usize = 50_000;
const COMMANDS_ON_FLASH: u64 = 15_000;
/// With one command per turn, a record is on flash again before the next command.
const FLAGS_ON_FLASH: [&str; 6] = ["-m", "256", "-t", "2", "-R", "1"];
/// The fixed seed. Each run also uses a random one.
const SEED: u64 = 20_260_709;
/// Connections that are used in turn, so that each worker handles every key.
const CONNECTIONS: usize = 4;
/// Number of batches that are kept to reduce a difference.
const HISTORY_BATCHES: usize = 400;
/// How often commands are repeated if only times differ.
const REPETITIONS: usize = 3;
/// The replays that may be needed for these repetitions.
const CLOCK_REPLAYS_MAX: usize = 20;

#[test]
fn ringcached_replies_to_random_commands_like_memcached() {
    let Some(stock) = Server::memcached(&STOCK_FLAGS) else { return };
    let ours = Server::ringcached(&["-m", "256", "-t", "4"]);
    let count = number_from_env("RINGCACHE_DIFFERENTIAL_COMMANDS").unwrap_or(COMMANDS_SHORT as u64)
        as usize;
    let pair = Pair { stock: &stock, ours: &ours, exceptions: true };
    match number_from_env("RINGCACHE_DIFFERENTIAL_SEED") {
        Some(seed) => run(&pair, seed, count),
        None => {
            run(&pair, SEED, count);
            run(&pair, seed_from_clock(), count.min(COMMANDS_SHORT));
        }
    }
}

#[test]
fn ringcached_replies_like_memcached_when_its_records_are_on_flash() {
    let Some(stock) = Server::memcached(&STOCK_FLAGS) else { return };
    let directory = Directory::create();
    let ours = Server::ringcached_on_flash(&directory.path().join("flash"), &FLAGS_ON_FLASH);
    let count = number_from_env("RINGCACHE_DIFFERENTIAL_COMMANDS").unwrap_or(COMMANDS_ON_FLASH);
    let seed = number_from_env("RINGCACHE_DIFFERENTIAL_SEED").unwrap_or(SEED);
    run(&Pair { stock: &stock, ours: &ours, exceptions: true }, seed, count as usize);
    assert_flash_was_used(&ours, count);
}

#[test]
fn a_read_from_flash_counts_although_the_next_command_loads_the_record() {
    let directory = Directory::create();
    let ours = Server::ringcached_on_flash(&directory.path().join("flash"), &["-t", "1"]);
    let mut client = ours.connect();
    client.set("k", "1");
    client.send("get k\r\nadd k 0 0 1\r\n2\r\n");
    client.receive_until(b"NOT_STORED\r\n");
    assert_eq!(client.ask("mg k h"), "HD h1");
}

fn assert_flash_was_used(ours: &Server, count: u64) {
    let [read, loaded] = ["get_extstore", "recache_from_extstore"].map(|it| ours.stat_number(it));
    println!("{read} reads and {loaded} loads from flash");
    assert!(read > count / 100 && loaded > count / 100);
}

/// Tests the comparison itself: it must find no differences between two equal servers.
#[test]
fn memcached_agrees_with_itself() {
    let (Some(one), Some(other)) =
        (Server::memcached(&STOCK_FLAGS), Server::memcached(&STOCK_FLAGS))
    else {
        return;
    };
    let count = number_from_env("RINGCACHE_DIFFERENTIAL_COMMANDS").unwrap_or(COMMANDS_SHORT as u64)
        as usize;
    run(&Pair { stock: &one, ours: &other, exceptions: false }, SEED, count);
}

/// The two servers that are compared.
struct Pair<'a> {
    stock: &'a Server,
    ours: &'a Server,
    /// Whether the known differences are expected.
    exceptions: bool,
}

fn run(pair: &Pair<'_>, seed: u64, count: usize) {
    println!("differential run: seed {seed}, {count} commands");
    let peer = StockVersion::of_version(&pair.stock.connect().ask("version"));
    let mut commands = Commands::from_seed(seed, peer);
    let mut conversation = Conversation::open(pair, seed);
    let mut history: VecDeque<Vec<Command>> = VecDeque::new();
    let (mut done, mut counts) = (0, ExceptionCounts::default());
    while done < count {
        let batch = commands.batch();
        done += batch.len();
        let late_clocks = counts.get(&Exception::LateClock).copied();
        let result = conversation.exchange(&batch, &mut counts);
        history.push_back(batch);
        if history.len() > HISTORY_BATCHES {
            history.pop_front();
        }
        if let Err(difference) = result {
            let commands: Vec<Command> = history.iter().flatten().cloned().collect();
            let is_about_time = counts.get(&Exception::LateClock).copied() != late_clocks;
            if is_about_time && is_caused_by_clock(pair, seed, &commands) {
                conversation = Conversation::open(pair, seed);
                history.clear();
                continue;
            }
            let history = commands;
            let fewer = shrink::shrink(history, |commands| differs(pair, seed, commands));
            panic!(
                "unexplained difference after {done} commands of seed {seed}:\n{difference}\n\
                 {} commands are enough to see it:\n{}",
                fewer.len(),
                shrink::listing(&fewer, |commands| differs(pair, seed, commands)),
            );
        }
    }
    println!("{done} commands, 0 unexplained differences; known differences: {counts:?}");
}

/// Whether memcached's clock explains a difference in the last batch of `commands`. A replay that
/// ends at an earlier batch shows nothing, because the clock can be late there too.
fn is_caused_by_clock(pair: &Pair<'_>, seed: u64, commands: &[Command]) -> bool {
    let mut repetitions = 0;
    for _ in 0..CLOCK_REPLAYS_MAX {
        if clocks_disagree(pair) {
            return true;
        }
        let Some((done, _)) = first_difference(pair, seed, commands) else { return true };
        repetitions += usize::from(done == commands.len());
        if repetitions == REPETITIONS {
            break;
        }
    }
    false
}

/// Whether the clocks of the servers differ by more than a tick during the next second. memcached
/// rounds its start time and reads the clock once per second, so that can recur in every second.
fn clocks_disagree(pair: &Pair<'_>) -> bool {
    (0..100).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        pair.stock.stat_number("time").abs_diff(pair.ours.stat_number("time")) > 1
    })
}

/// Runs `commands` on empty caches. Returns the first difference, if there is one.
fn differs(pair: &Pair<'_>, seed: u64, commands: &[Command]) -> Option<String> {
    first_difference(pair, seed, commands).map(|(_, difference)| difference)
}

/// Like [`differs`], with the number of commands up to the end of the batch that differs.
fn first_difference(pair: &Pair<'_>, seed: u64, commands: &[Command]) -> Option<(usize, String)> {
    let mut conversation = Conversation::open(pair, seed);
    let mut done = 0;
    commands.chunk_by(|one, next| one.batch == next.batch).find_map(|batch| {
        done += batch.len();
        let difference = conversation.exchange(batch, &mut ExceptionCounts::default()).err()?;
        Some((done, difference))
    })
}

/// Connections to both servers and the CAS uniques in their replies.
struct Conversation {
    stock: Vec<Connection>,
    ours: Vec<Connection>,
    uniques: Uniques,
    pieces: Random,
    turn: usize,
    exceptions: bool,
}

impl Conversation {
    /// Empties both caches and connects.
    fn open(pair: &Pair<'_>, seed: u64) -> Conversation {
        let connect = |server: &Server| -> Vec<Connection> {
            assert_eq!(server.connect().ask("flush_all"), "OK");
            (0..CONNECTIONS).map(|_| server.connect()).collect()
        };
        Conversation {
            stock: connect(pair.stock),
            ours: connect(pair.ours),
            uniques: Uniques::default(),
            pieces: Random(seed),
            turn: 0,
            exceptions: pair.exceptions,
        }
    }

    /// Sends one batch to both servers, and compares the replies.
    fn exchange(&mut self, batch: &[Command], counts: &mut ExceptionCounts) -> Result<(), String> {
        let groups: Vec<&[Command]> = batch
            .chunk_by(|one, next| one.exception.is_none() && next.exception.is_none())
            .collect();
        let piece = *self.pieces.pick(&[usize::MAX, usize::MAX, 16_384, 1_000, 77]);
        let (to_stock, to_ours) =
            (self.encode(&groups, Side::Stock), self.encode(&groups, Side::Ours));
        self.turn = (self.turn + 1) % CONNECTIONS;
        let (stock, ours) = (&mut self.stock[self.turn], &mut self.ours[self.turn]);
        let (from_stock, from_ours) = std::thread::scope(|scope| {
            let stock = scope.spawn(|| ask(stock, &to_stock, groups.len(), piece));
            let ours = ask(ours, &to_ours, groups.len(), piece);
            (stock.join().expect("the thread does not panic"), ours)
        });
        for (at, group) in groups.iter().enumerate() {
            let empty = Vec::new();
            let stock = from_stock.get(at).unwrap_or(&empty);
            let ours = from_ours
                .get(at)
                .ok_or_else(|| format!("no reply to group {at}: connection closed or timeout"))?;
            self.compare_group(group, stock, ours, counts)?;
        }
        Ok(())
    }

    fn compare_group(
        &mut self,
        group: &[Command],
        stock: &[u8],
        ours: &[u8],
        counts: &mut ExceptionCounts,
    ) -> Result<(), String> {
        if let (true, Some(exception)) = (self.exceptions, group[0].exception)
            && exception.explains(stock, ours)
        {
            *counts.entry(exception).or_default() += 1;
            return Ok(());
        }
        compare(stock, ours, &mut self.uniques, counts)
    }

    /// A marker follows each group of commands, to separate its reply from the next one.
    fn encode(&self, groups: &[&[Command]], side: Side) -> Vec<u8> {
        let mut bytes = Vec::new();
        for group in groups {
            group.iter().for_each(|command| bytes.extend(self.uniques.fill(&command.bytes, side)));
            bytes.extend(b"mn\r\n");
        }
        bytes
    }
}

/// Sends `request` in pieces, and receives `markers` markers. Returns the replies between them.
fn ask(connection: &mut Connection, request: &[u8], markers: usize, piece: usize) -> Vec<Vec<u8>> {
    let mut sender = connection.duplicate();
    std::thread::scope(|scope| {
        // If the server closes the connection, replies are missing.
        scope.spawn(move || {
            request.chunks(piece.min(request.len())).try_for_each(|part| sender.try_send(part))
        });
        let mut replies = Vec::with_capacity(markers);
        while replies.len() < markers {
            let reply = connection.receive_until(b"MN\r\n");
            match reply.strip_suffix(b"MN\r\n") {
                Some(reply) => replies.push(reply.to_vec()),
                None => break,
            }
        }
        replies
    })
}

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is not a number: {value}")))
}

fn seed_from_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is after 1970").as_nanos() as u64
}
