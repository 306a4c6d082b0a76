//! The results of `backup` and `restore`.

use serde::{Deserialize, Serialize};

/// A backup file that a node has written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupResult {
    /// The file, on the node's machine.
    pub path: String,
    /// The records that it covers.
    pub kind: BackupExtent,
    /// The identity in its header, in hexadecimal.
    pub identity: String,
    /// The number of records, or of changes.
    pub records: u64,
    /// Their size before compression.
    pub record_bytes: u64,
    /// The size of the file.
    pub file_bytes: u64,
    /// The digest in its closing block, in hexadecimal.
    pub digest: String,
    /// The duration of the backup.
    pub seconds: f64,
    /// The speed at which the file was written.
    pub bytes_per_second: u64,
    /// In a cluster: the number of slots in the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_slots: Option<u16>,
    /// In a cluster: what the file may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
}

/// The records that a backup covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupExtent {
    /// All records of the node.
    Whole,
    /// Those of some slots.
    Slots,
    /// The changes since an earlier backup.
    Changes,
    /// A kind of a newer version.
    #[default]
    #[serde(other)]
    Unknown,
}

/// What became of the records of a restore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreResult {
    /// The files, in order.
    pub files: Vec<String>,
    /// Their intact records.
    pub records: u64,
    /// The size of these.
    pub record_bytes: u64,
    /// Records that were installed.
    pub applied: u64,
    /// Records of which the node has the same or a newer version.
    pub older: u64,
    /// Records that have expired.
    pub expired: u64,
    /// Records that were lost for lack of memory.
    pub no_memory: u64,
    /// Records that were invalid when they were installed.
    pub refused: u64,
    /// Records that the node has evicted meanwhile; `None` from older nodes.
    pub evicted: Option<u64>,
    /// Damaged parts of the files that `salvage` has skipped.
    pub damaged_places: u64,
    /// Their size.
    pub damaged_bytes: u64,
    /// Descriptions of the first of them.
    pub damage: Vec<String>,
    /// The part of `seconds` in which the files were checked.
    pub check_seconds: f64,
    /// The duration of the restore.
    pub seconds: f64,
    /// `record_bytes` per second.
    pub bytes_per_second: u64,
    /// How the node may differ from the backup plus all later changes; `None` from older nodes.
    pub warnings: Option<Vec<String>>,
}

impl RestoreResult {
    /// The warnings, which may be none.
    pub fn warnings(&self) -> &[String] {
        self.warnings.as_deref().unwrap_or_default()
    }

    /// Whether records were lost or evicted because the node is too small.
    pub fn lacks_memory(&self) -> bool {
        // Older nodes report evictions only in a warning, whose text no longer changes.
        let is_warned = || self.warnings().iter().any(|warning| warning.ends_with("raise -m"));
        self.no_memory > 0 || self.evicted.map_or_else(is_warned, |evicted| evicted > 0)
    }
}
