//! What earlier releases have promised: their files open with every record, and the names that
//! programs use still exist. `tests/released/README.md` describes the fixtures and the lists.

mod backups;
mod fixture;
mod flags;
mod list;
mod memory_files;
mod names;
mod newer_formats;
mod secrets;
mod setup;
