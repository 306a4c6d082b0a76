//! The flash tier, with a disk in memory.

mod capacity;
mod disk;
mod errors;
mod following;
#[path = "../harness/mod.rs"]
mod harness;
mod model;
mod node;
mod stress;
