//! The parts that `migrate` and `trial` share to read a fleet of running servers.

mod key_dump;
mod key_sorter;
mod placement;
mod watch;

pub(crate) use self::key_dump::{dump_keys, field, key_field, number_field, run_listings};
pub(crate) use self::key_sorter::{
    KeyFilter, KeyOrder, KeySink, KeySorter, ListedKey, SortedKeys, TEMPORARY_FILE,
    scratch_database,
};
pub(crate) use self::placement::{
    ClientList, DetectedHashing, PlacementOptions, PlacementSample, Router,
};
pub(crate) use self::watch::start_watching;

/// The number of keys that are listed, read and written together, if their values are small.
pub(crate) const PAGE_KEYS: usize = 256;
