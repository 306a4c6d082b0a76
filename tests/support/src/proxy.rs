//! A proxy between two nodes that can cut or throttle connections, and delay, reorder, duplicate,
//! truncate or corrupt their data.

use std::collections::HashMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::error::{KitError, or_panic};
use crate::lock;
use crate::random::Random;

/// A TCP proxy. Its threads end with the process.
pub struct Proxy {
    port: u16,
    state: Arc<ProxyState>,
}

/// The format of a link, which the proxy needs to disturb whole frames. A frame's header begins
/// with the length of its payload, in 4 bytes.
#[derive(Clone, Copy, Debug)]
pub struct FrameSizes {
    /// The bytes before the first frame.
    pub greeting: usize,
    /// The bytes before each payload.
    pub header: usize,
}

/// A fault that the proxy injects into a chunk of data. A chunk is a whole frame, or the bytes of
/// one read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    /// The format if chunks are whole frames, or `None` for the bytes of each read.
    fn frames(&self) -> Option<FrameSizes>;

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
    /// The port to which connections are forwarded.
    target: AtomicU16,
    is_blocked: AtomicBool,
    /// Connections by number.
    open: Mutex<HashMap<u64, [TcpStream; 2]>>,
    next_connection: AtomicU64,
    handlers: Box<HandlerFactory>,
    settings: Arc<DisturbanceSettings>,
}

impl Proxy {
    /// Listens on a free port, and forwards each connection to the port `target` of loopback.
    pub fn start(target: u16) -> Proxy {
        or_panic(Proxy::start_seeded(target, 0, None))
    }

    /// Like [`Proxy::start`], with a seed that determines the disturbances. With `frames`, half of
    /// the connections are disturbed frame by frame.
    pub fn start_seeded(
        target: u16,
        seed: u64,
        frames: Option<FrameSizes>,
    ) -> Result<Proxy, KitError> {
        let seed = AtomicU64::new(seed << 16);
        let settings = Arc::new(DisturbanceSettings { seed, frames, ..Default::default() });
        let shared = Arc::clone(&settings);
        let handlers = move || {
            [(); 2].map(|()| {
                Box::new(DisturbingHandler::new(Arc::clone(&shared))) as Box<dyn DataHandler>
            })
        };
        Proxy::listen(target, Box::new(handlers), settings)
    }

    /// Starts a proxy whose data is handled by `handlers`.
    pub fn start_with(target: u16, handlers: Box<HandlerFactory>) -> Result<Proxy, KitError> {
        Proxy::listen(target, handlers, Arc::default())
    }

    fn listen(
        target: u16,
        handlers: Box<HandlerFactory>,
        settings: Arc<DisturbanceSettings>,
    ) -> Result<Proxy, KitError> {
        let failed = || KitError::because("cannot start a proxy");
        let listener = TcpListener::bind("127.0.0.1:0").map_err(failed())?;
        let port = listener.local_addr().map_err(failed())?.port();
        let state = Arc::new(ProxyState {
            target: target.into(),
            is_blocked: AtomicBool::new(false),
            open: Mutex::default(),
            next_connection: AtomicU64::new(0),
            handlers,
            settings,
        });
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if !shared.is_blocked.load(Ordering::SeqCst) {
                    // If this fails, the connection is closed, and the node connects again.
                    let _ = shared.forward(stream);
                }
            }
        });
        Ok(Proxy { port, state })
    }

    /// The port on which the proxy listens.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// That port as `HOST:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Forwards new connections to this port. Existing ones remain.
    pub fn set_target(&self, target: u16) {
        self.state.target.store(target, Ordering::SeqCst);
    }

    /// Closes all connections.
    pub fn cut(&self) {
        for (_, streams) in lock(&self.state.open).drain() {
            // This fails if the connection has already ended.
            streams.iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
        }
    }

    /// With true, closes all connections and refuses new ones. False accepts them again.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.set_refusing(is_blocked);
        if is_blocked {
            self.cut();
        }
    }

    /// With true, refuses new connections and keeps the open ones, as a firewall does.
    pub fn set_refusing(&self, is_refusing: bool) {
        self.state.is_blocked.store(is_refusing, Ordering::SeqCst);
    }

    /// Limits the speed of each connection; 0 removes the limit.
    pub fn limit(&self, bytes_per_second: u64) {
        self.state.settings.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Flips a bit about once in this number of bytes, in both directions; 0 stops that.
    pub fn corrupt_every(&self, bytes: u64) {
        self.state.settings.corrupt_every.store(bytes, Ordering::Relaxed);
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
        let server = TcpStream::connect(("127.0.0.1", self.target.load(Ordering::SeqCst)))?;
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
    let mut chunker = Chunker::new(handler.frames());
    let mut buffer = vec![0; 16 << 10];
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
    /// A bit is flipped about once in this number of bytes; 0: never.
    corrupt_every: AtomicU64,
    /// The limit of each direction of each connection; 0: none.
    bytes_per_second: AtomicU64,
    frames: Option<FrameSizes>,
    /// The seed for the next direction of a connection.
    seed: AtomicU64,
    done: AtomicU64,
}

/// Disturbs one direction of a connection.
struct DisturbingHandler {
    settings: Arc<DisturbanceSettings>,
    random: Random,
    frames: Option<FrameSizes>,
    /// A reordered chunk, which is sent after the next one.
    held: Vec<u8>,
}

impl DisturbingHandler {
    fn new(settings: Arc<DisturbanceSettings>) -> DisturbingHandler {
        let mut random = Random(settings.seed.fetch_add(1, Ordering::Relaxed));
        let frames = settings.frames.filter(|_| random.one_in(2));
        DisturbingHandler { settings, random, frames, held: Vec::new() }
    }
}

impl DataHandler for DisturbingHandler {
    fn frames(&self) -> Option<FrameSizes> {
        self.frames
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        let mut chunk = chunk.bytes;
        let (bytes, current) = (chunk.len() as u64, *lock(&self.settings.current));
        let rate = self.settings.bytes_per_second.load(Ordering::Relaxed);
        if let Some(micros) = (bytes * 1_000_000).checked_div(rate) {
            std::thread::sleep(Duration::from_micros(micros));
        }
        let disturbance = match self.settings.corrupt_every.load(Ordering::Relaxed) {
            0 => current.filter(|(_, one_in)| self.random.one_in((*one_in).into())).map(|it| it.0),
            every => (self.random.below(every) < bytes).then_some(LinkFault::Flip),
        };
        self.settings.done.fetch_add(u64::from(disturbance.is_some()), Ordering::Relaxed);
        let bit = self.random.index(chunk.len() * 8);
        match disturbance {
            None => {}
            Some(LinkFault::Delay) => {
                std::thread::sleep(Duration::from_millis(self.random.below(DELAY_MILLIS_MAX)));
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
    frames: Option<FrameSizes>,
    greeting_left: usize,
}

impl Chunker {
    fn new(frames: Option<FrameSizes>) -> Chunker {
        Chunker { buffered: Vec::new(), frames, greeting_left: frames.map_or(0, |it| it.greeting) }
    }

    fn take(&mut self, bytes: &[u8]) -> Vec<ProxyChunk> {
        let Some(FrameSizes { header, .. }) = self.frames else {
            return vec![ProxyChunk { bytes: bytes.to_vec(), is_frame: false }];
        };
        self.buffered.extend_from_slice(bytes);
        let mut chunks = Vec::new();
        let mut at = 0;
        if self.greeting_left > 0 {
            at = self.greeting_left.min(self.buffered.len());
            self.greeting_left -= at;
            chunks.push(ProxyChunk { bytes: self.buffered[..at].to_vec(), is_frame: false });
        }
        while let Some(frame) = frame(&self.buffered[at..], header) {
            chunks.push(ProxyChunk { bytes: frame.to_vec(), is_frame: true });
            at += frame.len();
        }
        self.buffered.drain(..at);
        chunks
    }
}

/// The first frame, if it is complete.
fn frame(bytes: &[u8], header_bytes: usize) -> Option<&[u8]> {
    let payload_bytes = u32::from_le_bytes(*bytes.first_chunk::<4>()?) as usize;
    bytes.get(..header_bytes + payload_bytes)
}

/// The longest delay of a chunk.
pub const DELAY_MILLIS_MAX: u64 = 40;
/// Maximum time for which a reordered chunk waits for the next one.
const HOLD_TIME_MAX: Duration = Duration::from_millis(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_split_into_its_frames() {
        let frame = |bytes: u32| [&bytes.to_le_bytes()[..], &vec![7; 12 + bytes as usize]].concat();
        let stream = [vec![1; 40], frame(8), frame(1000)].concat();
        for step in [stream.len(), 200, 7] {
            let mut chunker = Chunker::new(Some(FrameSizes { greeting: 40, header: 16 }));
            let taken: Vec<ProxyChunk> =
                stream.chunks(step).flat_map(|bytes| chunker.take(bytes)).collect();
            let bytes: Vec<&[u8]> = taken.iter().map(|chunk| &chunk.bytes[..]).collect();
            assert_eq!(bytes.concat(), stream);
            let frames: Vec<usize> = taken
                .iter()
                .filter(|chunk| chunk.is_frame)
                .map(|frame| frame.bytes.len())
                .collect();
            assert_eq!(frames, [16 + 8, 16 + 1000]);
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
