//! Temporary folders for the files of servers.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::BenchError;

/// A folder that is removed when dropped.
pub struct TempFolder(PathBuf);

impl TempFolder {
    /// Creates a folder. `name` must be unique among the folders of this process.
    pub fn new(name: &str) -> Result<TempFolder, BenchError> {
        TempFolder::inside(&std::env::temp_dir(), name)
    }

    /// Like [`TempFolder::new`], in `parent`.
    pub fn inside(parent: &Path, name: &str) -> Result<TempFolder, BenchError> {
        let path = parent.join(format!("ringbench-{}-{name}", std::process::id()));
        fs::create_dir_all(&path)
            .map_err(BenchError::os_error("cannot create a temporary folder"))?;
        Ok(TempFolder(path))
    }

    /// The path of the folder.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Copies the logs in the folder to `destination`, and writes `details` to a file named `wrong`
    /// there.
    pub fn save_logs(&self, destination: &Path, details: &str) -> Result<(), BenchError> {
        let failed = || BenchError::os_error("cannot save the logs of a run");
        fs::create_dir_all(destination).map_err(failed())?;
        for file in fs::read_dir(&self.0).map_err(failed())?.flatten() {
            if file.path().extension().is_some_and(|extension| extension == "log") {
                fs::copy(file.path(), destination.join(file.file_name())).map_err(failed())?;
            }
        }
        fs::write(destination.join("wrong"), details).map_err(failed())
    }
}

impl Drop for TempFolder {
    fn drop(&mut self) {
        // Leftover temporary files do no harm.
        let _ = fs::remove_dir_all(&self.0);
    }
}
