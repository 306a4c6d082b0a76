//! The floor's link to a second floor. It measures the kernel's cost of sending each value to a
//! replica.

use std::io::{self, Write};
use std::net::TcpStream;

use ringcache_replication::limits::LINK_EARLY_BYTES;

/// Sends one fixed batch repeatedly. So it copies nothing itself, and the batch stays in the
/// processor's cache.
pub struct Relay<W = TcpStream> {
    receiver: W,
    batch: Vec<u8>,
    sent_bytes: u64,
}

impl Relay {
    /// Connects to a floor on this machine.
    pub fn connect(port: u16) -> io::Result<Self> {
        Self::new(TcpStream::connect(("127.0.0.1", port))?)
    }
}

impl<W: Write> Relay<W> {
    /// All batches are the value of one endless set, so the receiver never replies.
    fn new(mut receiver: W) -> io::Result<Self> {
        write!(receiver, "set relay 0 0 {}\r\n", usize::MAX)?;
        Ok(Self { receiver, batch: vec![b'v'; LINK_EARLY_BYTES as usize], sent_bytes: 0 })
    }

    /// Sends whole batches, up to `stored_bytes` in total. Blocks while the receiver is behind.
    pub fn catch_up(&mut self, stored_bytes: u64) -> io::Result<()> {
        while self.sent_bytes + LINK_EARLY_BYTES <= stored_bytes {
            self.receiver.write_all(&self.batch)?;
            self.sent_bytes += LINK_EARLY_BYTES;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ringcache_uring::client_ring::StreamHandler;

    use super::*;
    use crate::floor::Floor;

    #[test]
    fn a_second_floor_takes_all_whole_batches_without_a_reply() {
        let mut relay = Relay::new(Vec::new()).unwrap();
        for stored_bytes in [1, LINK_EARLY_BYTES, 4 * LINK_EARLY_BYTES - 1] {
            relay.catch_up(stored_bytes).unwrap();
        }
        let (mut floor, mut output) = (Floor::new(&[0]), Vec::new());
        floor.handle_bytes(0, &relay.receiver, &mut output);
        assert_eq!((floor.stored_bytes, output), (3 * LINK_EARLY_BYTES, Vec::new()));
    }
}
