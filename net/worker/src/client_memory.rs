//! The memory that the connections of all workers hold together.

use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_utils::CachePadded;

use crate::counters::Counters;

/// The memory of some connections, in bytes. `ClientBudget` explains the parts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the counters")]
pub struct ClientUsage {
    pub buffers: usize,
    pub admitted: usize,
    pub express: usize,
    pub stalled_buffers: usize,
    pub stalled_values: usize,
    pub slow_values: usize,
    pub slow_uploads: usize,
    /// The number of commands that wait for memory.
    pub starving: usize,
}

impl ClientUsage {
    /// That of one worker.
    pub fn of(counters: &Counters) -> Self {
        Self {
            buffers: counters.held_buffers.value() as usize,
            admitted: counters.admitted_values.value() as usize,
            express: counters.express_values.value() as usize,
            stalled_buffers: counters.stalled_buffers.value() as usize,
            stalled_values: counters.stalled_values.value() as usize,
            slow_values: counters.slow_values.value() as usize,
            slow_uploads: counters.slow_uploads.value() as usize,
            starving: counters.starving.value() as usize,
        }
    }

    #[inline]
    fn parts(&mut self) -> [&mut usize; 8] {
        [
            &mut self.buffers,
            &mut self.admitted,
            &mut self.express,
            &mut self.stalled_buffers,
            &mut self.stalled_values,
            &mut self.slow_values,
            &mut self.slow_uploads,
            &mut self.starving,
        ]
    }
}

/// The sum of what the workers have published, in one cache line.
#[derive(Default)]
pub struct NodeUsage(CachePadded<[AtomicUsize; 8]>);

impl NodeUsage {
    /// The sum.
    #[inline]
    pub fn total(&self) -> ClientUsage {
        let mut total = ClientUsage::default();
        for (part, sum) in total.parts().into_iter().zip(&*self.0) {
            *part = sum.load(Ordering::Relaxed);
        }
        total
    }

    /// Replaces a worker's `published` part by its `present` one. Every long reply changes the
    /// buffers twice, so they are published only when they have changed by `step` bytes.
    pub fn publish(&self, published: &mut ClientUsage, mut present: ClientUsage, step: usize) {
        if present.buffers.abs_diff(published.buffers) < step && present.buffers > 0
            || present.buffers == 0 && published.buffers == 0
        {
            present.buffers = published.buffers;
        }
        let parts = published.parts().into_iter().zip(present.parts());
        for ((before, after), sum) in parts.zip(&*self.0) {
            if before != after {
                sum.fetch_add(after.wrapping_sub(*before), Ordering::Relaxed);
                *before = *after;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_published_in_steps_and_all_else_at_once() {
        let node = NodeUsage::default();
        let mut published = [ClientUsage::default(); 2];
        let mut publish = |worker: usize, buffers, admitted| {
            let present = ClientUsage { buffers, admitted, ..ClientUsage::default() };
            node.publish(&mut published[worker], present, 100);
            (node.total().buffers, node.total().admitted)
        };
        assert_eq!(publish(0, 99, 1), (0, 1));
        assert_eq!(publish(1, 150, 5), (150, 6));
        assert_eq!(publish(1, 60, 0), (150, 1));
        assert_eq!(publish(1, 0, 0), (0, 1));
    }
}
