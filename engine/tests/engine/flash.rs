//! The flash tier, with a disk in memory.

mod capacity;
mod compression;
mod disk;
mod errors;
mod following;
mod model;
mod node;
mod stress;
