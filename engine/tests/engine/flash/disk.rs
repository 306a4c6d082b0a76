//! A disk in memory that delays, reorders, fails and loses I/O.

use std::io;

use ringcache_engine::FlashIo;

use crate::harness::Random;

/// How often the disk misbehaves.
#[derive(Clone, Copy, Debug)]
pub struct Faults {
    /// The longest delay of an I/O, in turns.
    pub delay: u64,
    /// One in this many I/Os goes wrong; none if it is 0.
    pub one_in: u64,
}

impl Faults {
    pub const NONE: Self = Self { delay: 0, one_in: 0 };
}

pub struct Disk {
    pub files: Vec<Vec<u8>>,
    pub faults: Faults,
    /// Whether every I/O fails, and whether none completes.
    pub is_broken: bool,
    pub is_hanging: bool,
    random: Random,
    /// Each I/O with its remaining turns and the worker that it came from.
    pending: Vec<(u64, usize, FlashIo)>,
}

impl Disk {
    pub fn new(file_bytes: &[u64], faults: Faults, seed: u64) -> Self {
        let files = file_bytes.iter().map(|bytes| vec![0; *bytes as usize]).collect();
        let random = Random(seed);
        Self { files, faults, is_broken: false, is_hanging: false, random, pending: Vec::new() }
    }

    pub fn start(&mut self, worker: usize, io: FlashIo) {
        let alignment = if io.is_write() { 4096 } else { 512 };
        assert!(io.offset() >= 4096, "the label is not the engine's");
        assert!(io.offset().is_multiple_of(alignment) && !io.bytes().is_empty());
        assert!(io.bytes().len().is_multiple_of(alignment as usize));
        assert!(io.bytes().as_ptr().addr().is_multiple_of(4096));
        let is_stuck = self.goes_wrong() && self.random.one_in(4);
        let turns = self.random.below(if is_stuck { 400 } else { self.faults.delay + 1 });
        self.pending.push((turns, worker, io));
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    fn goes_wrong(&mut self) -> bool {
        self.faults.one_in != 0 && self.random.one_in(self.faults.one_in)
    }

    /// Lets one turn pass, and returns the I/O that has completed.
    pub fn turn(&mut self) -> Vec<(usize, FlashIo, io::Result<usize>)> {
        if self.is_hanging {
            return Vec::new();
        }
        let due: Vec<_> = self.pending.extract_if(.., |(turns, ..)| *turns == 0).collect();
        self.pending.iter_mut().for_each(|(turns, ..)| *turns -= 1);
        let execute = |(_, worker, mut io)| {
            let result = self.execute(&mut io);
            (worker, io, result)
        };
        due.into_iter().map(execute).collect()
    }

    fn execute(&mut self, io: &mut FlashIo) -> io::Result<usize> {
        if self.is_broken {
            return Err(io::ErrorKind::Other.into());
        }
        let (length, fault) = (io.bytes().len(), self.goes_wrong().then(|| self.random.below(6)));
        let part = self.random.below(length as u64) as usize;
        let file = &mut self.files[io.file()];
        let mut offset = io.offset() as usize;
        let (done, result) = match fault {
            Some(0) => (part, Err(io::ErrorKind::Other.into())),
            Some(1) => (part, Ok(part)),
            // Lost or torn, although the disk reports success.
            Some(2) => (0, Ok(length)),
            Some(3) => (part, Ok(length)),
            _ => (length, Ok(length)),
        };
        if fault == Some(4) {
            offset = self.random.below((file.len() - length) as u64) as usize / 4096 * 4096;
        }
        let stored = &mut file[offset..offset + length];
        match io.is_write() {
            true => stored[..done].copy_from_slice(&io.bytes()[..done]),
            false => io.bytes_mut()[..done].copy_from_slice(&stored[..done]),
        }
        if fault == Some(5) {
            stored[part] ^= 1 << self.random.below(8);
        }
        result
    }
}
