//! A table whose indexes are reused with a new generation, so that a late completion or outcome
//! cannot reach the next entry at the same index.

/// Entries by index and generation.
///
/// An index is in use from [`Table::reserve`] to [`Table::release`]. Its entry may be empty
/// meanwhile, so that the caller can use the value while it borrows the table's owner.
pub struct Table<T> {
    entries: Vec<Entry<T>>,
    free: Vec<u32>,
}

struct Entry<T> {
    generation: u32,
    value: Option<T>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), free: Vec::new() }
    }
}

impl<T> Table<T> {
    /// Reserves an empty entry. Returns its index and generation.
    pub fn reserve(&mut self) -> (u32, u32) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry { generation: 0, value: None });
            (self.entries.len() - 1) as u32
        });
        let entry = &mut self.entries[index as usize];
        entry.generation = entry.generation.wrapping_add(1);
        (index, entry.generation)
    }

    /// Frees a reserved index and returns its value.
    pub fn release(&mut self, index: u32) -> Option<T> {
        self.free.push(index);
        self.value(index).take()
    }

    /// The value at an index, whatever its generation.
    pub fn value(&mut self, index: u32) -> &mut Option<T> {
        &mut self.entries[index as usize].value
    }

    pub fn generation(&self, index: u32) -> u32 {
        self.entries[index as usize].generation
    }

    /// The value at an index, unless the index was released or reused.
    #[inline]
    pub fn find(&mut self, index: u32, generation: u32) -> Option<&mut T> {
        let entry = &mut self.entries[index as usize];
        if entry.generation == generation { entry.value.as_mut() } else { None }
    }

    /// Takes the value that [`Table::find`] returns. Its index stays reserved.
    pub fn take(&mut self, index: u32, generation: u32) -> Option<T> {
        self.find(index, generation)?;
        self.value(index).take()
    }

    /// The number of reserved indexes.
    pub fn reserved(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// All indexes that were ever reserved.
    pub fn indexes(&self) -> std::ops::Range<u32> {
        0..self.entries.len() as u32
    }

    /// The values at `first` and later indexes, each with its index and generation.
    pub fn iter_from(&self, first: usize) -> impl Iterator<Item = (u32, u32, &T)> {
        let entries = self.entries.iter().enumerate().skip(first);
        entries.filter_map(|(index, entry)| {
            Some((index as u32, entry.generation, entry.value.as_ref()?))
        })
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().filter_map(|entry| entry.value.as_mut())
    }
}
