//! The results of the commands that read and delete records.

use serde::{Deserialize, Serialize};

/// The result of `get`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredValue {
    /// The flags of clients.
    pub flags: u32,
    /// The value.
    pub value_base64: String,
}

/// The result of `delete`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    /// The keys that were deleted, or that a dry run has found.
    pub keys: u64,
    /// Where keys may remain.
    pub warning: Option<String>,
}

/// The slots whose records a node has had throughout a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSlots {
    /// The term of its group.
    pub term: u64,
    /// The first slot of each range, and the slot after its last one.
    pub ranges: Vec<(u16, u16)>,
}
