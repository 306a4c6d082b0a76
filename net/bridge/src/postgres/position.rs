//! The checkpoint of a follower. The slot stores the position in the log, so the checkpoint only
//! has what is needed to notice that the log is incomplete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FollowerPosition {
    /// The slot that was read. `None` after `--restart`.
    pub(super) slot: Option<String>,
    /// Maps the names in `tables` to the stamp of their membership in the publication.
    pub(super) stamps: BTreeMap<String, String>,
    /// A new slot replaces an earlier one, and the keys have not been deleted yet.
    pub(super) has_gap: bool,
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

    /// What `--restart` keeps of a position: only that the pipeline has run, so that a new slot is
    /// known to have missed changes.
    pub(crate) fn after_restart(position: &Value) -> Option<Value> {
        Self::decode(position).map(|_| Self::default().encode())
    }
}
