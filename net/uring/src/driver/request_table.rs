//! Storage with stable addresses for data that the kernel has pointers to.

use super::tag::INDEXES_MAX;

/// A table of boxed values, one per request in flight. A request carries the index of its value,
/// and its completion returns that index. Indexes are reused.
pub struct RequestTable<T> {
    values: Vec<Option<Box<T>>>,
    free: Vec<u32>,
}

impl<T> Default for RequestTable<T> {
    fn default() -> Self {
        Self { values: Vec::new(), free: Vec::new() }
    }
}

impl<T> RequestTable<T> {
    /// Stores a value and returns its index. Its address does not change until it is removed.
    pub fn insert(&mut self, value: Box<T>) -> (u32, &mut T) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.values.push(None);
            u32::try_from(self.values.len() - 1)
                .ok()
                .filter(|index| *index < INDEXES_MAX)
                .expect("an index fits into 28 bits")
        });
        (index, self.values[index as usize].insert(value))
    }

    /// The value at an index, if there is one.
    pub fn find(&mut self, index: u32) -> Option<&mut T> {
        self.values.get_mut(index as usize)?.as_deref_mut()
    }

    /// Removes the value and frees its index.
    pub fn take(&mut self, index: u32) -> Box<T> {
        self.free.push(index);
        self.values[index as usize].take().expect("a request completes once")
    }
}
