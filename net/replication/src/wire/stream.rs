//! Frames on a blocking connection.

use std::io::{self, ErrorKind, Read, Write};

use crate::wire::frame::{self, FrameError, FrameKind, FrameReader};

/// Bytes that are read at once.
const READ_BYTES: usize = 64 * 1024;

/// Sends and receives whole frames.
pub(crate) struct FrameStream<S> {
    stream: S,
    reader: FrameReader,
}

impl<S: Read + Write> FrameStream<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, reader: FrameReader::default() }
    }

    pub fn send(&mut self, kind: FrameKind, payload: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::new();
        frame::push(&mut bytes, kind, 0, 0, payload);
        self.stream.write_all(&bytes)
    }

    /// Waits for the next frame. Returns `None` if the other end has closed the connection.
    pub fn receive<E: From<io::Error> + From<FrameError>>(
        &mut self,
    ) -> Result<Option<(FrameKind, Vec<u8>)>, E> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            if let Some(frame) = self.reader.front(0)? {
                let received = (frame.header.kind, frame.payload.to_vec());
                self.reader.advance(frame.header.frame_bytes());
                return Ok(Some(received));
            }
            match self.stream.read(&mut buffer) {
                Ok(0) if self.reader.is_empty() => return Ok(None),
                Ok(0) => return Err(io::Error::from(ErrorKind::UnexpectedEof).into()),
                Ok(received) => self.reader.push(&buffer[..received]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return Err(io::Error::new(ErrorKind::TimedOut, "timeout").into());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
