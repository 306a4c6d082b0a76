//! Storage for the data of requests in flight.

use super::tag::INDEXES_MAX;

/// A table with one value per request in flight. A request carries the index of its value, and its
/// completion returns that index. Indexes are reused. Values move when the table grows, so the
/// kernel may only have pointers to their heap memory.
pub struct RequestTable<T> {
    values: Vec<Option<T>>,
    free: Vec<u32>,
}

impl<T> Default for RequestTable<T> {
    fn default() -> Self {
        Self { values: Vec::new(), free: Vec::new() }
    }
}

impl<T> RequestTable<T> {
    /// Stores a value and returns its index.
    #[inline]
    pub fn insert(&mut self, value: T) -> (u32, &mut T) {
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
        self.values.get_mut(index as usize)?.as_mut()
    }

    /// Removes the value and frees its index.
    #[inline]
    pub fn take(&mut self, index: u32) -> T {
        self.free.push(index);
        self.values[index as usize].take().expect("a request completes once")
    }
}
