//! A client connection.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::time::Duration;

use rustix::net::{Shutdown, shutdown, sockopt};

use super::ServerAddress;
use crate::error::{KitError, or_panic};
use crate::text;

/// Longest wait for a reply. A failing test waits this long once; a passing one never does.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// One client connection, TCP or Unix. Reads end with an error after [`REPLY_TIMEOUT`].
#[derive(Debug)]
pub struct Connection {
    stream: BufReader<File>,
}

impl Read for Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer)
    }
}

impl Connection {
    /// Connects to `address`.
    pub fn open(address: &ServerAddress) -> Result<Connection, KitError> {
        let connection = Connection { stream: BufReader::new(address.connect()?.into()) };
        connection.set_timeouts(REPLY_TIMEOUT);
        Ok(connection)
    }

    /// Connects to a port on loopback.
    pub fn to_port(port: u16) -> Connection {
        or_panic(Connection::open(&ServerAddress::loopback(port)))
    }

    /// A second handle of the same connection, for a thread that sends while another receives.
    pub fn duplicate(&self) -> Connection {
        let stream = self.stream.get_ref().try_clone();
        Connection { stream: BufReader::new(stream.expect("a socket can be duplicated")) }
    }

    /// Ends the sending direction: the server sees the end of the stream.
    pub fn shutdown_write(&self) {
        shutdown(self.stream.get_ref(), Shutdown::Write).expect("the connection is open");
    }

    /// Resets the connection once its last handle is closed, and discards what it has not sent.
    pub fn reset(self) {
        let linger = sockopt::set_socket_linger(self.stream.get_ref(), Some(Duration::ZERO));
        linger.expect("the connection is a socket");
    }

    /// Changes how long a read or a write waits.
    pub fn set_timeouts(&self, timeout: Duration) {
        for kind in [sockopt::Timeout::Recv, sockopt::Timeout::Send] {
            sockopt::set_socket_timeout(self.stream.get_ref(), kind, Some(timeout))
                .expect("a positive time");
        }
    }

    /// Sends all of `bytes`.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.try_send(bytes).expect("the server reads the bytes");
    }

    /// Sends all of `bytes`, or returns the error.
    pub fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes.as_ref())
    }

    /// Receives exactly `count` bytes, or fewer if the connection is closed or times out.
    pub fn receive(&mut self, count: usize) -> Vec<u8> {
        let mut received = Vec::with_capacity(count);
        // An error ends the reply like a closed connection: the caller notices what is missing.
        let _ = Read::by_ref(&mut self.stream).take(count as u64).read_to_end(&mut received);
        received
    }

    /// Receives up to and including the first line that ends with `end`, which must end a line.
    pub fn receive_until(&mut self, end: &[u8]) -> Vec<u8> {
        let mut received = Vec::new();
        while !received.ends_with(end) {
            let more = self.stream.read_until(b'\n', &mut received);
            if matches!(more, Ok(0) | Err(_)) {
                break;
            }
        }
        received
    }

    /// Receives until the server closes the connection; panics when it does not.
    pub fn receive_to_end(&mut self) -> Vec<u8> {
        let mut received = Vec::new();
        match self.stream.read_to_end(&mut received) {
            Ok(_) => received,
            // Closing a socket with unread input resets the connection, which ends it as well.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => received,
            Err(error) => {
                panic!("not closed ({error}) after {:?}", String::from_utf8_lossy(&received))
            }
        }
    }

    /// Sends one command and receives its reply line, without the line end.
    pub fn ask(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n"));
        self.receive_line()
    }

    /// Receives one line, without its end.
    pub fn receive_line(&mut self) -> String {
        let line = self.receive_until(b"\r\n");
        String::from_utf8_lossy(line.strip_suffix(b"\r\n").unwrap_or(&line)).into_owned()
    }

    /// Like [`Connection::receive_line`], for a server that may stop. Also accepts the lines of a
    /// dump, which end without a carriage return.
    pub fn try_receive_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(line.strip_suffix('\r').unwrap_or(line).to_owned())
    }

    /// Like [`Connection::ask`], for a server that may stop.
    pub fn try_ask(&mut self, command: &str) -> Result<String, KitError> {
        let reply = self.try_send(format!("{command}\r\n")).and_then(|()| self.try_receive_line());
        reply.map_err(KitError::disconnected)
    }

    /// Receives a value of this length, and its line end.
    pub fn try_receive_value(&mut self, bytes: usize) -> io::Result<Vec<u8>> {
        let mut value = vec![0; bytes + 2];
        self.stream.read_exact(&mut value)?;
        value.truncate(bytes);
        Ok(value)
    }

    /// Receives the value that a line of a meta reply announces, if any.
    pub fn value(&mut self, line: &str) -> Option<Vec<u8>> {
        let bytes = line.strip_prefix("VA ")?.split(' ').next()?.parse().expect("a length");
        Some(self.try_receive_value(bytes).expect("the value arrives"))
    }

    /// Stores a value.
    pub fn set(&mut self, key: &str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        self.send([format!("ms {key} {}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat());
        assert_eq!(self.receive_line(), "HD");
    }

    /// The value of a key, as text.
    pub fn get(&mut self, key: &str) -> Option<String> {
        self.get_bytes(key).as_deref().map(text)
    }

    /// The value of a key.
    pub fn get_bytes(&mut self, key: &str) -> Option<Vec<u8>> {
        let line = self.ask(&format!("mg {key} v"));
        assert!(line == "EN" || line.starts_with("VA "), "{line}");
        self.value(&line)
    }

    /// Pipelined gets. An error of a cluster counts as a miss.
    pub fn get_all(&mut self, keys: impl IntoIterator<Item = String>) -> Vec<Option<String>> {
        let requests: Vec<_> = keys.into_iter().map(|key| format!("mg {key} v\r\n")).collect();
        let mut values = Vec::new();
        for chunk in requests.chunks(500) {
            self.send(chunk.concat());
            for _ in chunk {
                let line = self.try_receive_line().expect("the server replies");
                values.push(self.value(&line).as_deref().map(text));
            }
        }
        values
    }

    /// The value of `name` in the reply to a statistics command (`stats`, `stats settings`).
    pub fn stat(&mut self, command: &str, name: &str) -> Option<String> {
        self.send(format!("{command}\r\n"));
        let all = String::from_utf8_lossy(&self.receive_until(b"END\r\n")).into_owned();
        let prefix = format!("STAT {name} ");
        all.lines().find_map(|line| line.strip_prefix(&prefix)).map(str::to_owned)
    }
}
