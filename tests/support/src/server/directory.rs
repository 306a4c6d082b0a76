//! Temporary directories.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::error::{KitError, or_panic};

/// A temporary directory. It is removed when its last clone is dropped.
#[derive(Clone, Debug)]
pub struct Directory(Arc<RemovedOnDrop>);

#[derive(Debug)]
struct RemovedOnDrop(PathBuf);

impl Directory {
    /// Creates an empty directory below the system's temporary one.
    pub fn create() -> Directory {
        or_panic(Directory::try_create())
    }

    /// Like [`Directory::create`], but returns the error.
    pub fn try_create() -> Result<Directory, KitError> {
        Directory::inside(&std::env::temp_dir())
    }

    /// Creates an empty directory in `parent`.
    pub fn inside(parent: &Path) -> Result<Directory, KitError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("ringcache-{}-{number}", std::process::id()));
        // A killed process with the same id may have left it.
        let _ = fs::remove_dir_all(&path);
        let failed = KitError::because(format!("cannot create {}", path.display()));
        fs::create_dir_all(&path).map_err(failed)?;
        Ok(Directory(Arc::new(RemovedOnDrop(path))))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0.0
    }

    /// Writes a file, and returns its path.
    pub fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> PathBuf {
        let path = self.path().join(name);
        fs::write(&path, contents).expect("the directory is writable");
        path
    }

    /// Writes a file that only its owner can read, and returns its path.
    pub fn write_secret(&self, name: &str, contents: &str) -> PathBuf {
        let path = self.write(name, contents);
        fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).expect("it was just written");
        path
    }

    /// Copies its logs to `destination`, and writes `details` to a file named `wrong` there.
    pub fn save_logs(&self, destination: &Path, details: &str) -> Result<(), KitError> {
        let save = || {
            fs::create_dir_all(destination)?;
            for file in fs::read_dir(self.path())?.flatten() {
                if file.path().extension().is_some_and(|extension| extension == "log") {
                    fs::copy(file.path(), destination.join(file.file_name()))?;
                }
            }
            fs::write(destination.join("wrong"), details)
        };
        save().map_err(KitError::because("cannot save the logs of a run"))
    }
}

impl Drop for RemovedOnDrop {
    fn drop(&mut self) {
        // Leftover temporary files do no harm.
        let _ = fs::remove_dir_all(&self.0);
    }
}
