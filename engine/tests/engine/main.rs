//! The tests of the engine's public interface, in one program so that they share one build.
//!
//! The loom models in the parent folder are separate programs, because each compiles source files
//! of the engine against its own `crate::sync`.

mod bulk_load;
mod clocks;
mod compression;
mod damage;
mod evictions;
mod extents;
mod first_reads;
mod flash;
mod flood;
mod following;
mod footprint;
mod free_memory;
mod full_disk;
mod group;
mod harness;
mod horizon;
mod hot;
mod locks;
mod lost_installs;
mod model;
mod moving;
mod orders;
mod overwrites;
mod primaries;
mod released;
mod removals;
mod shortage;
mod sites;
mod sizing;
mod stress;
mod transfer;
mod uploads;
mod verify;
mod warm;
mod warm_seed;
