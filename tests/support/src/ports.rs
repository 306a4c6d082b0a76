//! Ports that a test must know before its server starts.

use std::net::SocketAddr;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};
use std::sync::Mutex;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

/// Below the ports that Linux chooses itself, so that no other connection takes one of them while
/// its server is not running.
const PORTS: Range<u16> = 13_000..32_000;
const BLOCK_PORTS: usize = 100;
/// A process with this number of blocks uses their ports again.
const BLOCKS_MAX: usize = 40;

/// The blocks of ports that this process has reserved.
struct PortBlocks {
    /// The first port of each block, and an abstract socket that keeps other processes from it.
    blocks: Vec<(u16, UnixListener)>,
    /// Index of the next port in all blocks.
    next: usize,
}

impl PortBlocks {
    fn next_port(&mut self) -> u16 {
        if self.next == self.blocks.len() * BLOCK_PORTS {
            let reserve = |first| {
                let name = net::SocketAddr::from_abstract_name(format!("ringcache-ports-{first}"));
                Some((first, UnixListener::bind_addr(&name.ok()?).ok()?))
            };
            let may_grow = self.blocks.len() < BLOCKS_MAX;
            match PORTS.step_by(BLOCK_PORTS).filter(|_| may_grow).find_map(reserve) {
                Some(block) => self.blocks.push(block),
                None => self.next = 0,
            }
        }
        let (first, _) = self.blocks.get(self.next / BLOCK_PORTS).expect("a block is free");
        let port = first + (self.next % BLOCK_PORTS) as u16;
        self.next += 1;
        port
    }
}

/// A free port on loopback that no other user of the kit gets, also in other processes.
pub fn free_port() -> u16 {
    static OWN: Mutex<PortBlocks> = Mutex::new(PortBlocks { blocks: Vec::new(), next: 0 });
    let mut own = crate::lock(&OWN);
    let mut ports = std::iter::repeat_with(|| own.next_port()).take(PORTS.len());
    ports.find(|port| is_free(*port)).expect("loopback has free ports")
}

/// Whether a server could listen on this port of loopback. The probe does not listen itself,
/// because a concurrent fork would keep it open.
pub fn is_free(port: u16) -> bool {
    let probe = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
    let bound = probe.and_then(|probe| {
        sockopt::set_socket_reuseaddr(&probe, true)?;
        bind(&probe, &SocketAddr::from(([127, 0, 0, 1], port)))
    });
    bound.is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_processes_get_different_ports() {
        let mut both = [(); 2].map(|()| PortBlocks { blocks: Vec::new(), next: 0 });
        let ports: BTreeSet<u16> = (0..500).map(|turn| both[turn % 2].next_port()).collect();
        assert_eq!(ports.len(), 500);
        let listener = std::net::TcpListener::bind(("127.0.0.1", free_port())).unwrap();
        assert!(!is_free(listener.local_addr().unwrap().port()));
    }
}
