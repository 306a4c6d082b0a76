//! What a node does with its records because of the topology (sections 4 and 7 of
//! docs/internals/cluster.md).
//!
//! Each duty is a state machine that returns one step at a time. The caller executes the step,
//! which may wait for workers or for another node, and asks for the next one.
//!
//! - [`GroupKeeper`] decides which replicas are in sync, and hands the primary's role over.
//! - [`SlotImporter`] receives slots, and removes the records of those that have left.
//! - [`SlotExporter`] answers the primary that receives slots of this one.
//!
//! ```text
//! target: SlotImporter                           source: SlotExporter
//!   clears the slots
//!   Begin ------------------------------------->
//!   follows each shard  <======= links =========   sends the records of the slots
//!   compares the slots  <----- own connection --   digests and lists of records
//!   Fence ------------------------------------->   stops serving the slots
//!         <------------------------------------- positions of all shards
//!   waits for these positions, and for its replicas
//!   reports "ready" to the voters
//! ```

mod attempt;
mod export;
mod followers;
mod group;
mod import;
mod leftovers;
mod steps;
mod validation;

pub use export::{ExportStep, SlotExporter, pause_length};
pub use followers::{FollowerLink, Followers, LogPosition};
pub use group::{GroupKeeper, GroupStep};
pub use import::{ImportEnd, SlotImporter};
pub use steps::{
    ImportInput, ImportStep, MoveError, MoveReply, MoveRequest, SourceLinks, StepOutcome,
};
pub use validation::ComparisonState;
