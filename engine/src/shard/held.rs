//! Dead slabs and extents that followers of the log have not read yet.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::home::Home;
use crate::version::Version;

/// The held parts of a log, in the order in which followers stop needing them.
#[derive(Default)]
pub(super) struct HeldParts {
    /// For each part: the version up to which followers need it, its home and its bytes.
    parts: BinaryHeap<Reverse<(Version, Home, u64)>>,
    bytes: u64,
}

impl HeldParts {
    /// The bytes of all parts.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn add(&mut self, needed: Version, home: Home, bytes: u64) {
        self.bytes += bytes;
        self.parts.push(Reverse((needed, home, bytes)));
    }

    /// Removes the oldest part if `is_due` accepts its version and the bytes of all parts.
    pub(super) fn take_oldest(&mut self, is_due: impl Fn(Version, u64) -> bool) -> Option<Home> {
        self.parts.peek().filter(|Reverse((needed, ..))| is_due(*needed, self.bytes))?;
        let Reverse((_, home, bytes)) = self.parts.pop()?;
        self.bytes -= bytes;
        Some(home)
    }

    /// Removes the part at `home`. Cost: a pass over all parts.
    pub(super) fn remove(&mut self, home: Home) {
        self.parts.retain(|Reverse((_, held, _))| *held != home);
        self.bytes = self.parts.iter().map(|Reverse((.., bytes))| bytes).sum();
    }
}
