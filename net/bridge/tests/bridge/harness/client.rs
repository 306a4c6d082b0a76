//! A blocking cache client that shares no code with the bridge.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use super::DEADLINE;

pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(port: u16) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        Self(BufReader::new(stream))
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.0.get_mut().write_all(bytes).unwrap();
    }

    pub fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).unwrap() > 0, "the connection is closed");
        line.trim_end().to_owned()
    }

    /// Sends a request with a line end, and returns the first line of the reply.
    pub fn request(&mut self, request: &str) -> String {
        self.send(format!("{request}\r\n").as_bytes());
        self.line()
    }

    pub fn set(&mut self, key: &str, value: impl AsRef<[u8]>) {
        let value = value.as_ref();
        self.send(&[format!("ms {key} {}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat());
        assert_eq!(self.line(), "HD");
    }

    pub fn get(&mut self, key: &str) -> Option<String> {
        self.get_bytes(key).map(|value| String::from_utf8(value).unwrap())
    }

    pub fn get_bytes(&mut self, key: &str) -> Option<Vec<u8>> {
        let line = self.request(&format!("mg {key} v"));
        assert!(line == "EN" || line.starts_with("VA "), "{line}");
        self.value(&line)
    }

    /// Pipelined gets. An error of a cluster counts as a miss.
    pub fn get_all(&mut self, keys: impl IntoIterator<Item = String>) -> Vec<Option<String>> {
        let requests: Vec<_> = keys.into_iter().map(|key| format!("mg {key} v\r\n")).collect();
        let mut values = Vec::new();
        for chunk in requests.chunks(500) {
            self.send(chunk.concat().as_bytes());
            for _ in chunk {
                let line = self.line();
                values.push(self.value(&line).map(|value| String::from_utf8(value).unwrap()));
            }
        }
        values
    }

    /// Reads the value that `line` announces, if any.
    pub fn value(&mut self, line: &str) -> Option<Vec<u8>> {
        let bytes: usize = line.strip_prefix("VA ")?.split(' ').next()?.parse().unwrap();
        let mut value = vec![0; bytes + 2];
        self.0.read_exact(&mut value).unwrap();
        value.truncate(bytes);
        Some(value)
    }
}
