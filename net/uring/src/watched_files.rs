//! Notices that files have changed, also when a link to them was swapped, as Kubernetes does with
//! secrets. It polls, because inotify sees neither such swaps nor network file systems.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The time between two calls of [`WatchedFiles::have_changed`].
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// For each file: its device, inode, length and time of change; `None` unless it is a regular file.
type Stamps = Vec<Option<(u64, u64, u64, i64, i64)>>;

/// Files that are loaded together.
#[derive(Debug)]
pub struct WatchedFiles {
    paths: Vec<PathBuf>,
    /// The stamps at the last load, and at the last check.
    stamps: Mutex<[Stamps; 2]>,
}

impl WatchedFiles {
    /// Makes no system call. Call [`WatchedFiles::note_load`] before each load.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { paths: paths.into_iter().collect(), stamps: Mutex::default() }
    }

    fn read(&self) -> Stamps {
        let stamp = |path| {
            let file = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
            Some((file.dev(), file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
        };
        self.paths.iter().map(stamp).collect()
    }

    /// Records that the files are about to be read, whether or not that will succeed.
    pub fn note_load(&self) {
        let stamps = self.read();
        *self.stamps.lock().unwrap_or_else(PoisonError::into_inner) = [stamps.clone(), stamps];
    }

    /// Whether the files differ from the last load, but not from the last call. So a file that is
    /// still being written does not count yet.
    pub fn have_changed(&self) -> bool {
        let stamps = self.read();
        let [loaded, checked] = &mut *self.stamps.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(checked, stamps) == *checked && loaded != checked
    }

    /// Whether the last [`WatchedFiles::have_changed`] found the files unchanged since their load.
    pub fn were_as_loaded(&self) -> bool {
        let [loaded, checked] = &*self.stamps.lock().unwrap_or_else(PoisonError::into_inner);
        loaded == checked
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_swapped_link_counts_once_it_has_stayed_for_two_checks() {
        let folder = std::env::temp_dir().join(format!("ringcache-watch-{}", std::process::id()));
        let publish = |name: &str| {
            fs::create_dir_all(folder.join(name)).expect("writable");
            fs::write(folder.join(name).join("key"), "same").expect("writable");
            symlink(name, folder.join("next")).expect("writable");
            fs::rename(folder.join("next"), folder.join("data")).expect("writable");
        };
        publish("first");
        let files = WatchedFiles::new([folder.join("data/key")]);
        files.note_load();
        assert!(!files.have_changed());
        publish("second");
        assert_eq!([files.have_changed(), files.have_changed()], [false, true]);
        files.note_load();
        assert!(!files.have_changed());
        fs::remove_dir_all(&folder).expect("it was created above");
    }
}
