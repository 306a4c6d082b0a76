//! `backup`, `verify`, `restore`, `list` and `prune`: clusters in a folder or an object store.
//!
//! ```text
//! primaries == parts ==> take --> destination --> store --> saved --> verify, restore ==> cache
//! ```
//!
//! A part is a backup file with some slots of one piece of the index. `manifest` says when parts
//! are complete, and `destination` in which order files are written, so that a crash loses only the
//! parts in progress. docs/decisions/0065-cluster-backups.md has the reasons.

mod catalog;
mod decoder;
mod destination;
mod nodes;
mod options;
mod restore;
mod room;
mod saved;
mod store;
mod take;
mod transfer;
mod verify;

pub(crate) use catalog::RESUME_WITHIN_DEFAULT;
pub(crate) use catalog::{PlaceOptions, PruneOptions, list, prune};
pub(crate) use options::{PARALLEL_DEFAULT, Share, StoreOptions, TransferOptions};
pub(crate) use restore::{RestoreOptions, restore};
pub(crate) use take::{BackupOptions, take};
pub(crate) use verify::{VerifyOptions, verify};
