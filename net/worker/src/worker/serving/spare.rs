//! The pool of output buffers.

use ringcache_uring::driver::Outgoing;

use crate::limits::SPARE_OUTPUTS_MAX;

/// Empty output buffers for reuse. An idle connection holds none, and a busy one allocates none.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "connections and the driver pass the boxes on")]
pub struct SpareOutputs(Vec<Box<Outgoing>>);

impl SpareOutputs {
    /// Takes an empty buffer from the pool, or allocates one.
    #[inline]
    pub fn take(&mut self) -> Box<Outgoing> {
        self.0.pop().unwrap_or_default()
    }

    /// Keeps a buffer for reuse, unless the pool is full.
    #[inline]
    pub fn put(&mut self, mut outgoing: Box<Outgoing>) {
        if self.0.len() < SPARE_OUTPUTS_MAX {
            outgoing.clear();
            self.0.push(outgoing);
        }
    }
}
