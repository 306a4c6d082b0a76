//! Random identifiers of memory files, backups and cache histories.

use std::hash::{BuildHasher, RandomState};

/// Returns a random number, but never 0, which means "no identifier". It comes from the random hash
/// keys of the standard library.
pub fn random_word() -> u64 {
    RandomState::new().hash_one(0).max(1)
}
