//! Remembers which keys were copied into a cache that cannot list them.

use std::cell::RefCell;

use super::copies::Comparison;
use super::key_file::{KeyFile, KeyFileReader};
use crate::error::Result;

/// The keys that may have a copy, in one part for each pass over all keys. It outlasts broken
/// connections, but not the process. It records nothing before the first [`Self::begin_pass`].
#[derive(Default)]
pub(super) struct CopyJournal(RefCell<Vec<KeyFile>>);

impl CopyJournal {
    /// Starts a new part, and returns the earlier ones.
    pub fn begin_pass(&self) -> Result<Vec<KeyFileReader>> {
        let mut parts = self.0.borrow_mut();
        let earlier = parts.iter_mut().map(KeyFile::reader).collect();
        // After a failed pass its part is continued, so that retries open no further files.
        if parts.len() < 2 {
            parts.push(KeyFile::new()?);
        }
        earlier
    }

    /// Adds the keys that have a copy, or are about to get one.
    pub fn add(&self, comparisons: &[Comparison]) -> Result<()> {
        let mut parts = self.0.borrow_mut();
        let Some(part) = parts.last_mut() else { return Ok(()) };
        let mut copied = comparisons.iter().filter(|comparison| comparison.expires().is_some());
        copied.try_for_each(|comparison| part.push(&comparison.key, 0))
    }

    /// Drops all parts but the newest.
    pub fn end_pass(&self) {
        let mut parts = self.0.borrow_mut();
        *parts = parts.pop().into_iter().collect();
    }
}
