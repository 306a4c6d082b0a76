//! The row for zero-copy sends: their speed and CPU time between two network namespaces, compared
//! with plain sends of the same driver.
//!
//! The driver frees a buffer that the kernel had to copy. So that this costs both kinds of sends
//! the same, each send gets a newly allocated and filled buffer.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ringcache_test_support::network::VirtualNetwork;
use ringcache_uring::connection::ConnectionId;
use ringcache_uring::driver::{Completion, Driver, IoInterface, Outgoing, Wait, ZeroCopy};
use ringcache_uring::limits::ZERO_COPY_SENDS_MAX;
use ringcache_uring::wakers::Wakers;

use super::ClusterSetup;
use crate::compare::rounds::median;
use crate::compare::row::{Ratio, Row, RowOutcome, RowResult, Table};
use crate::error::BenchError;
use crate::process::{CpuTime, pin_thread};

/// The rows that this module measures.
pub const ROWS: &[Row<ClusterSetup>] = &[Row {
    name: "zero-copy",
    title: "one TCP connection between 2 network namespaces: zero-copy and plain sends, \
            CPU time of both ends",
    measure,
}];

/// The figures of one connection.
struct Transfer {
    megabytes_per_second: f64,
    cpu_us_per_megabyte: f64,
    /// The share of the bytes that left without a copy.
    saved_percent: f64,
}

fn measure(_: &ClusterSetup) -> Result<RowOutcome, BenchError> {
    let not_tested = |reason: &str| Ok(RowOutcome::Skipped(format!("NOT TESTED: {reason}")));
    if let Err(error) = VirtualNetwork::check() {
        return not_tested(&error.to_string());
    }
    if std::thread::available_parallelism().map_or(1, usize::from) < 2 {
        return not_tested("it needs two CPUs");
    }
    // Otherwise zero-copy sends, which hold several buffers at a time, would pay for page faults.
    ringcache_uring::sys::keep_freed_buffers(HEAP_BYTES_KEPT);
    match measure_sizes(&VirtualNetwork::new(2)?) {
        Err(BenchError::Os { source, .. }) if source.kind() == io::ErrorKind::Unsupported => {
            not_tested(&source.to_string())
        }
        row_result => row_result.map(RowOutcome::Measured),
    }
}

fn measure_sizes(network: &VirtualNetwork) -> Result<RowResult, BenchError> {
    let (mut lines, mut ratios) = (Vec::new(), Vec::new());
    for (size, bytes) in SIZES {
        let round = |_| Ok([transfer(network, bytes, false)?, transfer(network, bytes, true)?]);
        let rounds = (0..ROUNDS).map(round).collect::<Result<Vec<_>, BenchError>>()?;
        let of =
            |figure: &dyn Fn(&[Transfer; 2]) -> f64| median(rounds.iter().map(figure).collect());
        for (index, kind) in ["plain", "zero-copy"].into_iter().enumerate() {
            let figures = vec![
                of(&|pair| pair[index].megabytes_per_second),
                of(&|pair| pair[index].cpu_us_per_megabyte),
                of(&|pair| pair[index].saved_percent),
            ];
            lines.push((format!("{kind}, {size}"), figures));
        }
        // The transfers of a pair follow each other, so a slower machine affects both.
        let speed = of(&|[plain, zero]| zero.megabytes_per_second / plain.megabytes_per_second);
        let cpu = of(&|[plain, zero]| zero.cpu_us_per_megabyte / plain.cpu_us_per_megabyte);
        ratios.extend([("speed", speed), ("CPU per MB", cpu)].map(|(name, value)| Ratio {
            name: format!("{name}, zero-copy/plain, {size}"),
            value,
            goal: None,
            interval: None,
        }));
    }
    let table = Table { columns: vec!["MB/s", "CPU us/MB", "% not copied"], lines };
    let note =
        "each zero-copy send is forced; a node sends plainly once the kernel has had to copy";
    Ok(RowResult { table, ratios, notes: vec![note.to_string()], ..RowResult::default() })
}

/// Sends buffers of `bytes` over a new connection. The CPU time is that of both ends, because the
/// kernel may copy on either.
fn transfer(
    network: &VirtualNetwork,
    bytes: usize,
    is_zero_copy: bool,
) -> Result<Transfer, BenchError> {
    let listener = network.inside(1, || TcpListener::bind((network.host(1), 0)))?;
    let sending =
        network.inside(0, || TcpStream::connect_timeout(&listener.local_addr()?, TIMEOUT))?;
    let (receiving, _) = listener.accept().map_err(BenchError::os_error("cannot accept"))?;
    let started = Instant::now();
    let (sent, received) = std::thread::scope(|scope| {
        let send = move || BulkSender::new(sending)?.run(bytes, is_zero_copy);
        let sent = scope.spawn(|| on_cpu(0, "cannot send", send));
        let received = scope.spawn(|| on_cpu(1, "cannot receive", || receive(receiving)));
        (sent.join(), received.join())
    });
    let seconds = started.elapsed().as_secs_f64();
    let (saved_bytes, sender_ns) = sent.expect("the sender does not panic")?;
    let (total_bytes, receiver_ns) = received.expect("the receiver does not panic")?;
    let megabytes = total_bytes as f64 / 1e6;
    Ok(Transfer {
        megabytes_per_second: megabytes / seconds,
        cpu_us_per_megabyte: (sender_ns + receiver_ns) as f64 / 1e3 / megabytes,
        saved_percent: 100.0 * saved_bytes as f64 / total_bytes as f64,
    })
}

/// Pins this thread, and returns the result of `work` and its CPU time in nanoseconds.
fn on_cpu(
    cpu: usize,
    failure: &'static str,
    work: impl FnOnce() -> io::Result<u64>,
) -> Result<(u64, u64), BenchError> {
    pin_thread(&[cpu])?;
    let before = CpuTime::of_thread()?;
    let bytes = work().map_err(BenchError::os_error(failure))?;
    Ok((bytes, CpuTime::of_thread()?.since(&before).total_ns))
}

/// Reads until the connection ends, and returns the number of bytes.
fn receive(mut socket: TcpStream) -> io::Result<u64> {
    socket.set_read_timeout(Some(TIMEOUT))?;
    let (mut buffer, mut total) = (vec![0; RECEIVE_BYTES], 0);
    loop {
        match socket.read(&mut buffer)? {
            0 => return Ok(total),
            bytes => total += bytes as u64,
        }
    }
}

/// The sending end of a connection.
struct BulkSender {
    driver: Driver,
    wakers: Wakers,
    socket: TcpStream,
    completions: VecDeque<Completion>,
    /// The state of each send whose buffer the kernel still uses. A shared state would switch
    /// itself off at the first copy.
    states: Vec<Rc<ZeroCopy>>,
    is_sending: bool,
    saved_bytes: u64,
}

impl BulkSender {
    fn new(socket: TcpStream) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        let wakers = Wakers::new(1)?;
        let driver = Driver::new(IoInterface::Uring, &wakers, 0, 0)
            .map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error.to_string()))?;
        let (completions, states) = (VecDeque::new(), Vec::new());
        Ok(Self { driver, wakers, socket, completions, states, is_sending: false, saved_bytes: 0 })
    }

    /// Sends for the time of a round. Returns the number of bytes that left without a copy.
    fn run(mut self, bytes: usize, is_zero_copy: bool) -> io::Result<u64> {
        let end = Instant::now() + ROUND_TIME;
        while Instant::now() < end {
            let mut outgoing = Box::<Outgoing>::default();
            outgoing.output.bytes = vec![b'x'; bytes];
            if is_zero_copy {
                let state = Rc::default();
                self.driver.send_bulk(CONNECTION, self.socket.as_fd(), outgoing, &state);
                self.states.push(state);
            } else {
                self.driver.send(CONNECTION, self.socket.as_fd(), outgoing, false);
            }
            self.is_sending = true;
            self.wait(ZERO_COPY_SENDS_MAX - 1)?;
        }
        self.wait(0)?;
        Ok(self.saved_bytes)
    }

    /// Waits until the send has completed, and at most `pinned_max` buffers are pinned.
    fn wait(&mut self, pinned_max: usize) -> io::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        while self.is_sending || self.states.len() > pinned_max {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.driver.submit(Wait::UpTo(TIMEOUT));
            self.driver.take_completions(&mut self.completions, &self.wakers);
            while let Some(completion) = self.completions.pop_front() {
                if let Completion::Sent { outgoing, result, .. } = completion {
                    check_sent(&outgoing, result)?;
                    self.is_sending = false;
                }
            }
            // A state counts as pinned only after the first completion of its send.
            let sending = if self.is_sending { self.states.pop() } else { None };
            self.saved_bytes +=
                self.states.iter().map(|state| state.take_saved_bytes()).sum::<u64>();
            self.states.retain(|state| state.has_pinned());
            self.states.extend(sending);
        }
        Ok(())
    }
}

/// Errors: the send was incomplete. A retry would be a plain send, and falsify the figures.
fn check_sent(rest: &Outgoing, result: Result<usize, i32>) -> io::Result<()> {
    match result.map_err(io::Error::from_raw_os_error) {
        Ok(_) if rest.unsent_bytes() == 0 => Ok(()),
        Ok(_) => Err(io::ErrorKind::WriteZero.into()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel refuses zero-copy sends"))
        }
        Err(error) => Err(error),
    }
}

const SIZES: [(&str, usize); 3] =
    [("32 KiB", 32 << 10), ("256 KiB", 256 << 10), ("1 MiB", 1 << 20)];
const ROUNDS: u32 = 3;
const ROUND_TIME: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(10);
const RECEIVE_BYTES: usize = 256 << 10;
const HEAP_BYTES_KEPT: usize = 16 << 20;
const CONNECTION: ConnectionId = ConnectionId { connection: 0, generation: 0 };
