//! The attacking connections, which send requests and never read replies. One thread drives all of
//! them with non-blocking sockets.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ringcache_test_support::server::ServerAddress;

use crate::error::BenchError;
use crate::process::lower_priority;

/// An attack: the number of connections, their requests and their pace.
#[derive(Clone, Copy)]
pub struct Attack {
    /// Number of open connections. If the server closes a connection, it is reopened.
    pub connections: usize,
    /// Creates the request of connection `number`.
    pub request: fn(number: usize) -> AttackRequest,
    /// How fast the bytes are sent.
    pub pace: SendPace,
}

/// The bytes that one connection sends: `head`, then `filler_bytes` bytes of filler.
pub struct AttackRequest {
    /// Commands.
    pub head: Vec<u8>,
    /// Number of filler bytes after the commands, such as a part of a value.
    pub filler_bytes: usize,
}

/// How fast a connection sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendPace {
    /// Sends the request once, as fast as the server reads it.
    Once,
    /// Repeats the request, as fast as the server reads it.
    Repeated,
    /// Sends one byte every [`DRIP_PAUSE`].
    Drip,
}

struct Attacker {
    socket: Option<TcpStream>,
    request: AttackRequest,
    sent_bytes: usize,
}

impl Attack {
    /// Attacks `target` until `should_stop` is set. Runs at the lowest priority, so that the
    /// attack's CPU time does not look like latency of the server. Returns how many connections the
    /// server has closed.
    pub fn run(&self, target: &ServerAddress, should_stop: &AtomicBool) -> Result<u64, BenchError> {
        lower_priority()?;
        let mut closed = 0;
        let mut attackers: Vec<Attacker> = (0..self.connections)
            .map(|number| Attacker { socket: None, request: (self.request)(number), sent_bytes: 0 })
            .collect();
        while !should_stop.load(Ordering::Relaxed) {
            let mut has_sent = false;
            for attacker in &mut attackers {
                if should_stop.load(Ordering::Relaxed) {
                    break;
                }
                match attacker.step(target, self.pace) {
                    Ok(bytes) => has_sent |= bytes > 0,
                    Err(_) => {
                        closed += u64::from(attacker.socket.take().is_some());
                        attacker.sent_bytes = 0;
                    }
                }
            }
            if self.pace == SendPace::Drip {
                std::thread::sleep(DRIP_PAUSE);
            } else if !has_sent {
                std::thread::sleep(IDLE_PAUSE);
            }
        }
        Ok(closed)
    }
}

impl Attacker {
    /// Sends as much as the socket accepts without blocking. Returns the number of bytes.
    fn step(&mut self, target: &ServerAddress, pace: SendPace) -> std::io::Result<usize> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            None => {
                let socket = TcpStream::from(target.connect().map_err(std::io::Error::other)?);
                socket.set_nonblocking(true)?;
                self.socket.insert(socket)
            }
        };
        let length = self.request.head.len() + self.request.filler_bytes;
        if self.sent_bytes == length && pace == SendPace::Repeated {
            self.sent_bytes = 0;
        }
        let bytes = match self.request.head.get(self.sent_bytes..) {
            Some(head) if !head.is_empty() => head,
            _ => &FILLER[..(length - self.sent_bytes).min(FILLER.len())],
        };
        let bytes = if pace == SendPace::Drip { &bytes[..bytes.len().min(1)] } else { bytes };
        if bytes.is_empty() {
            return Ok(0);
        }
        match socket.write(bytes) {
            Ok(sent) => {
                self.sent_bytes += sent;
                Ok(sent)
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Ok(0)
            }
            Err(error) => Err(error),
        }
    }
}

static FILLER: [u8; 64 << 10] = [b'x'; 64 << 10];
const DRIP_PAUSE: Duration = Duration::from_millis(100);
/// Pause if no socket accepts any bytes.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_closed_connection_is_opened_again() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = ServerAddress::Tcp(listener.local_addr().unwrap());
        let request = |number| AttackRequest {
            head: format!("set {number}\r\n").into_bytes(),
            filler_bytes: 5,
        };
        let attack = Attack { connections: 1, request, pace: SendPace::Repeated };
        let should_stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let attack_thread = scope.spawn(|| attack.run(&target, &should_stop));
            for _ in 0..2 {
                let mut received = [0; 24];
                listener.accept().unwrap().0.read_exact(&mut received).unwrap();
                assert_eq!(&received, b"set 0\r\nxxxxxset 0\r\nxxxxx");
            }
            should_stop.store(true, Ordering::Relaxed);
            assert!(attack_thread.join().unwrap().unwrap() >= 1);
        });
    }
}
