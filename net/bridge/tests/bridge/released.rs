//! What earlier releases have promised: pipelines resume from their checkpoints, and the names that
//! programs use still exist. `tests/released/README.md` describes the fixtures and the lists.

mod checkpoints;
#[path = "../../../../tests/e2e/released/list.rs"]
mod list;
mod names;

use std::path::{Path, PathBuf};

/// A file or folder in `tests/released`.
fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released").join(name)
}
