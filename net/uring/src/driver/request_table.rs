//! Storage with stable addresses for data that the kernel has pointers to.

use super::tag::PLACES_MAX;

/// A slab of boxed values. The kernel's completion returns the index of the value, and indexes are
/// reused.
pub struct Places<T> {
    values: Vec<Option<Box<T>>>,
    free: Vec<u32>,
}

impl<T> Default for Places<T> {
    fn default() -> Self {
        Self { values: Vec::new(), free: Vec::new() }
    }
}

impl<T> Places<T> {
    /// Stores a value and returns its index. Its address does not change until it is removed.
    pub fn insert(&mut self, value: Box<T>) -> (u32, &mut T) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.values.push(None);
            u32::try_from(self.values.len() - 1)
                .ok()
                .filter(|place| *place < PLACES_MAX)
                .expect("places have 28 bits")
        });
        (place, self.values[place as usize].insert(value))
    }

    /// The value at an index, if there is one.
    pub fn find(&mut self, place: u32) -> Option<&mut T> {
        self.values.get_mut(place as usize)?.as_deref_mut()
    }

    /// Removes the value and frees its index.
    pub fn take(&mut self, place: u32) -> Box<T> {
        self.free.push(place);
        self.values[place as usize].take().expect("a request completes once")
    }
}
