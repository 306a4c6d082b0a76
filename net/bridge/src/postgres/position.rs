//! The checkpoint of a follower. The slot stores the position in the log, so the checkpoint only
//! has what is needed to notice that the log is incomplete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::catalog::SlotFacts;
use super::pgoutput::Lsn;

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FollowerPosition {
    /// The slot that was read. `None` after `--restart`.
    pub(super) slot: Option<String>,
    /// Maps the names in `tables` to the stamp of their membership in the publication, and
    /// `shape of NAME` to the JSON of a `TableShape`. Earlier releases ignore the latter.
    pub(super) stamps: BTreeMap<String, String>,
    /// Changes were missed, and the keys have not been deleted yet.
    pub(super) has_gap: bool,
    /// How far the log was read. It is saved before it is confirmed, so the slot is never ahead.
    pub(super) read: Option<LogMark>,
}

/// A place in the log of one database cluster.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct LogMark {
    /// The `systemid` of `IDENTIFY_SYSTEM`.
    pub(super) system: String,
    pub(super) lsn: Lsn,
    /// It changes with each promotion of a standby. Releases up to 0.4.0 have saved none.
    pub(super) timeline: Option<u32>,
}

impl FollowerPosition {
    /// Returns `None` for the position of another kind of source. Release 52dbbb8b saved only the
    /// name of the slot.
    pub(super) fn decode(position: &Value) -> Option<Self> {
        match position {
            Value::String(slot) => Some(Self { slot: Some(slot.clone()), ..Self::default() }),
            _ => Self::deserialize(position).ok(),
        }
    }

    pub(super) fn encode(&self) -> Value {
        serde_json::json!(self)
    }

    /// What `--restart` keeps of a position: only how far the pipeline has read, so that a new slot
    /// is known to have missed changes.
    pub(crate) fn after_restart(position: &Value) -> Option<Value> {
        Self::decode(position).map(|old| Self { read: old.read, ..Self::default() }.encode())
    }

    /// Whether a standby was promoted. It may lack transactions whose rows are cached, also later
    /// ones than this position: queries return the present rows, and clients fill keys themselves.
    pub(super) fn has_failed_over(&self, end: &LogMark) -> bool {
        self.read
            .as_ref()
            .is_some_and(|read| read.timeline.is_some() && read.timeline != end.timeline)
    }

    /// Says why `slot` does not continue at this position. `end` is the end of the server's log.
    pub(super) fn discontinuity(&self, slot: &SlotFacts, end: &LogMark) -> Option<&'static str> {
        let read = self.read.as_ref()?;
        if read.system != end.system {
            Some("is on another server than before")
        } else if read.lsn > end.lsn {
            Some("is on a server that has returned to an earlier state")
        } else {
            (slot.confirmed > read.lsn).then_some("was created again, advanced, or read by another")
        }
    }
}
