//! A proxy between two nodes that can cut connections, and delay, reorder, duplicate, truncate or
//! corrupt their data.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::ValueEnum;
use ringcache_replication::wire::frame::HEADER_BYTES;
use ringcache_replication::wire::greeting::GREETING_BYTES;

use crate::error::BenchError;
use crate::random::Random;

/// A TCP proxy. Its threads end with the process.
pub struct FaultProxy {
    address: String,
    state: Arc<ProxyState>,
}

/// A fault that the proxy injects into a chunk of data. A chunk is a whole frame, or the bytes of
/// one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LinkFault {
    /// The chunk is delayed by up to [`DELAY_MILLIS_MAX`].
    Delay,
    /// The chunk is sent after the next one.
    Reorder,
    /// The chunk is sent twice.
    Duplicate,
    /// The end of the chunk is dropped, or all of it.
    Truncate,
    /// One bit of the chunk is flipped.
    Flip,
}

/// Handles the data of one direction of a connection.
pub trait DataHandler: Send {
    /// Whether chunks are whole frames instead of the bytes of one read.
    fn is_framed(&self) -> bool;

    /// Returns the bytes to send instead of `chunk`.
    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8>;

    /// Returns the bytes to send after a pause in the input.
    fn flush(&mut self) -> Vec<u8>;

    /// Called when the connection has ended.
    fn end(&mut self) {}
}

/// Creates the handlers of a new connection: for data from the client, and for data to it.
pub type HandlerFactory = dyn Fn() -> [Box<dyn DataHandler>; 2] + Send + Sync;

/// A chunk of a connection's data.
pub struct ProxyChunk {
    /// The data, which is never empty.
    pub bytes: Vec<u8>,
    /// Whether this is a whole frame.
    pub is_frame: bool,
}

struct ProxyState {
    upstream: Mutex<String>,
    is_cut: AtomicBool,
    /// Connections by number.
    open: Mutex<HashMap<u64, [TcpStream; 2]>>,
    next_connection: AtomicU64,
    handlers: Box<HandlerFactory>,
    settings: Arc<DisturbanceSettings>,
}

impl FaultProxy {
    /// Listens on a free port, and forwards each connection to `upstream`.
    pub fn start(upstream: &str) -> Result<FaultProxy, BenchError> {
        FaultProxy::start_seeded(upstream, 0)
    }

    /// Like [`FaultProxy::start`], with a seed that determines the disturbances.
    pub fn start_seeded(upstream: &str, seed: u64) -> Result<FaultProxy, BenchError> {
        let settings = Arc::new(DisturbanceSettings {
            seed: AtomicU64::new(seed << 16),
            ..DisturbanceSettings::default()
        });
        let shared = Arc::clone(&settings);
        let handlers = move || {
            [(); 2].map(|()| {
                Box::new(DisturbingHandler::new(Arc::clone(&shared))) as Box<dyn DataHandler>
            })
        };
        FaultProxy::listen(upstream, Box::new(handlers), settings)
    }

    /// Starts a proxy whose data is handled by `handlers`.
    pub fn start_with(
        upstream: &str,
        handlers: Box<HandlerFactory>,
    ) -> Result<FaultProxy, BenchError> {
        FaultProxy::listen(upstream, handlers, Arc::default())
    }

    fn listen(
        upstream: &str,
        handlers: Box<HandlerFactory>,
        settings: Arc<DisturbanceSettings>,
    ) -> Result<FaultProxy, BenchError> {
        let failed = || BenchError::os_error("cannot start a proxy");
        let listener = TcpListener::bind("127.0.0.1:0").map_err(failed())?;
        let address = listener.local_addr().map_err(failed())?.to_string();
        let state = Arc::new(ProxyState {
            upstream: Mutex::new(upstream.to_string()),
            is_cut: AtomicBool::new(false),
            open: Mutex::default(),
            next_connection: AtomicU64::new(0),
            handlers,
            settings,
        });
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if !shared.is_cut.load(Ordering::SeqCst) {
                    // If this fails, the connection is closed, and the node connects again.
                    let _ = shared.forward(stream);
                }
            }
        });
        Ok(FaultProxy { address, state })
    }

    /// The address on which the proxy listens.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Forwards new connections to `upstream`. Existing ones remain.
    pub fn set_upstream(&self, upstream: &str) {
        *lock(&self.state.upstream) = upstream.to_string();
    }

    /// Closes all connections, and accepts no new ones.
    pub fn cut(&self) {
        self.state.is_cut.store(true, Ordering::SeqCst);
        for (_, streams) in lock(&self.state.open).drain() {
            // This fails if the connection has already ended.
            streams.iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
        }
    }

    /// Accepts connections again.
    pub fn reconnect(&self) {
        self.state.is_cut.store(false, Ordering::SeqCst);
    }

    /// With `Some((fault, n))`, injects the fault into one in `n` chunks, in both directions.
    /// `None` stops the injection.
    pub fn disturb(&self, disturbance: Option<(LinkFault, u32)>) {
        *lock(&self.state.settings.current) = disturbance;
    }

    /// Number of disturbed chunks so far.
    pub fn disturbed(&self) -> u64 {
        self.state.settings.done.load(Ordering::Relaxed)
    }
}

impl ProxyState {
    fn forward(self: &Arc<ProxyState>, client: TcpStream) -> std::io::Result<()> {
        let upstream = lock(&self.upstream).clone();
        let server = TcpStream::connect(upstream)?;
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(HOLD_TIME_MAX))?;
        }
        let number = self.next_connection.fetch_add(1, Ordering::Relaxed);
        lock(&self.open).insert(number, [client.try_clone()?, server.try_clone()?]);
        let [out, back] = (self.handlers)();
        for (handler, from, to) in
            [(out, client.try_clone()?, server.try_clone()?), (back, server, client)]
        {
            let state = Arc::clone(self);
            std::thread::spawn(move || {
                relay(handler, from, to);
                lock(&state.open).remove(&number);
            });
        }
        Ok(())
    }
}

fn relay(mut handler: Box<dyn DataHandler>, mut from: TcpStream, mut to: TcpStream) {
    let mut chunker = Chunker::new(handler.is_framed());
    let mut buffer = vec![0; 64 << 10];
    loop {
        let sent = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => {
                let taken = chunker.take(&buffer[..length]);
                taken.into_iter().flat_map(|chunk| handler.handle(chunk)).collect()
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
                handler.flush()
            }
            Err(_) => break,
        };
        if to.write_all(&sent).is_err() {
            break;
        }
    }
    handler.end();
    // Closing both sockets also ends the thread of the other direction.
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

/// The current disturbance.
#[derive(Default)]
struct DisturbanceSettings {
    /// The fault, and the `n` of "one in `n` chunks".
    current: Mutex<Option<(LinkFault, u32)>>,
    /// The seed for the next direction of a connection.
    seed: AtomicU64,
    done: AtomicU64,
}

/// Disturbs one direction of a connection.
struct DisturbingHandler {
    settings: Arc<DisturbanceSettings>,
    random: Random,
    is_framed: bool,
    /// A reordered chunk, which is sent after the next one.
    held: Vec<u8>,
}

impl DisturbingHandler {
    fn new(settings: Arc<DisturbanceSettings>) -> DisturbingHandler {
        let mut random = Random::new(settings.seed.fetch_add(1, Ordering::Relaxed));
        let is_framed = random.below(2) == 0;
        DisturbingHandler { settings, random, is_framed, held: Vec::new() }
    }
}

impl DataHandler for DisturbingHandler {
    fn is_framed(&self) -> bool {
        self.is_framed
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        let mut chunk = chunk.bytes;
        let disturbance = *lock(&self.settings.current);
        let disturbance = disturbance
            .filter(|(_, one_in)| self.random.below(*one_in) == 0)
            .map(|(disturbance, _)| disturbance);
        self.settings.done.fetch_add(u64::from(disturbance.is_some()), Ordering::Relaxed);
        let bit = self.random.below(chunk.len() as u32 * 8) as usize;
        match disturbance {
            None => {}
            Some(LinkFault::Delay) => {
                std::thread::sleep(Duration::from_millis(self.random.bits() % DELAY_MILLIS_MAX));
            }
            Some(LinkFault::Reorder) if self.held.is_empty() => {
                self.held = chunk;
                return Vec::new();
            }
            Some(LinkFault::Reorder) => {}
            Some(LinkFault::Duplicate) => chunk.extend_from_within(..),
            Some(LinkFault::Truncate) => chunk.truncate(bit / 8),
            Some(LinkFault::Flip) => chunk[bit / 8] ^= 1 << (bit % 8),
        }
        chunk.append(&mut self.held);
        chunk
    }

    /// Sends a held chunk, because no other chunk has followed.
    fn flush(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.held)
    }
}

/// Splits a stream into chunks, which are never empty.
struct Chunker {
    buffered: Vec<u8>,
    /// Whether chunks are frames.
    is_framed: bool,
    greeting_left: usize,
}

impl Chunker {
    fn new(is_framed: bool) -> Chunker {
        Chunker { buffered: Vec::new(), is_framed, greeting_left: GREETING_BYTES }
    }

    fn take(&mut self, bytes: &[u8]) -> Vec<ProxyChunk> {
        if !self.is_framed {
            return vec![ProxyChunk { bytes: bytes.to_vec(), is_frame: false }];
        }
        self.buffered.extend_from_slice(bytes);
        let mut chunks = Vec::new();
        let mut at = 0;
        if self.greeting_left > 0 {
            at = self.greeting_left.min(self.buffered.len());
            self.greeting_left -= at;
            chunks.push(ProxyChunk { bytes: self.buffered[..at].to_vec(), is_frame: false });
        }
        while let Some(frame) = frame(&self.buffered[at..]) {
            chunks.push(ProxyChunk { bytes: frame.to_vec(), is_frame: true });
            at += frame.len();
        }
        self.buffered.drain(..at);
        chunks
    }
}

/// The first frame, if it is complete.
fn frame(bytes: &[u8]) -> Option<&[u8]> {
    let payload_bytes = u32::from_le_bytes(*bytes.first_chunk::<4>()?) as usize;
    bytes.get(..HEADER_BYTES + payload_bytes)
}

/// A mutex is never poisoned, because no thread panics while it holds one.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The longest delay of a chunk.
pub const DELAY_MILLIS_MAX: u64 = 40;
/// Maximum time for which a reordered chunk waits for the next one.
const HOLD_TIME_MAX: Duration = Duration::from_millis(30);

#[cfg(test)]
mod tests {
    use ringcache_replication::wire::frame::{FrameKind, push};

    use super::*;

    #[test]
    fn a_stream_is_split_into_its_frames() {
        let mut stream = vec![1; GREETING_BYTES];
        push(&mut stream, FrameKind::Ping, 0, 0, b"12345678");
        push(&mut stream, FrameKind::Records, 0, 1, &[7; 1000]);
        for step in [stream.len(), 200, 7] {
            let mut chunker = Chunker::new(true);
            let taken: Vec<ProxyChunk> =
                stream.chunks(step).flat_map(|bytes| chunker.take(bytes)).collect();
            let bytes: Vec<&[u8]> = taken.iter().map(|chunk| &chunk.bytes[..]).collect();
            assert_eq!(bytes.concat(), stream);
            let frames: Vec<usize> = taken
                .iter()
                .filter(|chunk| chunk.is_frame)
                .map(|frame| frame.bytes.len())
                .collect();
            assert_eq!(frames, [HEADER_BYTES + 8, HEADER_BYTES + 1000]);
        }
    }

    #[test]
    fn each_fault_changes_the_data_as_documented() {
        let settings = Arc::new(DisturbanceSettings::default());
        let disturb = |disturbance, chunks: [&[u8]; 3]| {
            *lock(&settings.current) = Some((disturbance, 1));
            let mut handler = DisturbingHandler::new(Arc::clone(&settings));
            chunks
                .map(|chunk| handler.handle(ProxyChunk { bytes: chunk.to_vec(), is_frame: false }))
        };
        let chunks = [&b"one"[..], b"two", b"three"];
        assert_eq!(disturb(LinkFault::Delay, chunks), chunks);
        assert_eq!(disturb(LinkFault::Reorder, chunks), [&b""[..], b"twoone", b""]);
        assert_eq!(
            disturb(LinkFault::Duplicate, chunks),
            [&b"oneone"[..], b"twotwo", b"threethree"]
        );
        for (was, is) in chunks.iter().zip(disturb(LinkFault::Truncate, chunks)) {
            assert!(is.len() < was.len() && was.starts_with(&is));
        }
        for (was, is) in chunks.iter().zip(disturb(LinkFault::Flip, chunks)) {
            let flipped: u32 = was.iter().zip(&is).map(|(was, is)| (was ^ is).count_ones()).sum();
            assert_eq!(flipped, 1);
        }
        assert_eq!(settings.done.load(Ordering::Relaxed), 15);
    }
}
