//! Temporary folders for the files of servers.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::BenchError;

/// A folder that is removed when dropped.
pub struct Folder(PathBuf);

impl Folder {
    /// Creates a folder. `name` must be unique among the folders of this process.
    pub fn new(name: &str) -> Result<Folder, BenchError> {
        let path = std::env::temp_dir().join(format!("ringbench-{}-{name}", std::process::id()));
        fs::create_dir_all(&path)
            .map_err(BenchError::machine("cannot create a temporary folder"))?;
        Ok(Folder(path))
    }

    /// The path of the folder.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Copies the logs in the folder to `place`, and writes `details` to a file named `wrong`
    /// there.
    pub fn keep_logs(&self, place: &Path, wrong: &str) -> Result<(), BenchError> {
        let failed = || BenchError::machine("cannot save the logs of a run");
        fs::create_dir_all(place).map_err(failed())?;
        for file in fs::read_dir(&self.0).map_err(failed())?.flatten() {
            if file.path().extension().is_some_and(|extension| extension == "log") {
                fs::copy(file.path(), place.join(file.file_name())).map_err(failed())?;
            }
        }
        fs::write(place.join("wrong"), wrong).map_err(failed())
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // Leftover temporary files do no harm.
        let _ = fs::remove_dir_all(&self.0);
    }
}
