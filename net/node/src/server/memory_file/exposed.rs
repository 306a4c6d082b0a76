//! The files of `-e` that a node leaves alone: one with unrelated contents, and a memory file that
//! other users can open. They may have changed its records, and a process that has opened it keeps
//! its access even if the mode changes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::formats;
use crate::decisions::StartDecisions;
use crate::files::{self, with_suffix};
use crate::server::ServeError;

/// A folder that its group can write, and whose files get that group.
const GROUP_FOLDER_MODE: u32 = 0o2020;

/// Whether other users have access, except for a group that shares the file's folder.
pub(super) fn is_exposed(path: &Path, file: &File) -> io::Result<bool> {
    let (own, folder) = (file.metadata()?, fs::metadata(path.parent().unwrap_or(path))?);
    // Kubernetes gives a volume to the pod's `fsGroup` in this way before each start.
    let is_of_group =
        folder.mode() & GROUP_FOLDER_MODE == GROUP_FOLDER_MODE && folder.gid() == own.gid();
    Ok(own.mode() & if is_of_group { 0o007 } else { 0o077 } != 0)
}

/// The file that exists if a node has served without the records of this memory file.
pub(super) fn outdated_marker(path: &Path) -> PathBuf {
    with_suffix(path, ".outdated")
}

/// An exposed file with saved records. The node neither loads nor changes it.
pub(in crate::server) struct ExposedFile(PathBuf);

impl ExposedFile {
    /// What a start says about `file`, if it is such a file or an unrelated one.
    pub fn warning(path: &Path, file: &File) -> Option<String> {
        if formats::is_unrelated(path, file) {
            return Some(format!(
                "-e is ignored, because {} has other contents than a cache: a stop will not save \
                 the records. Name another file, or delete that one",
                path.display()
            ));
        }
        let is_ignored = is_exposed(path, file).unwrap_or(false)
            && formats::check(path, file).is_ok()
            && formats::has_saved_records(path, file);
        is_ignored.then(|| {
            format!(
                "-e is ignored, because other users can open {}: the cache starts empty, and a \
                 stop will not save it. Delete that file, or run `chmod 600` on it if you trust \
                 them. Its records are outdated once a node has served without them",
                path.display()
            )
        })
    }

    /// Decides to ignore `-e` if it names a file with a [`warning`](Self::warning). The lock
    /// reports all other problems.
    pub fn set_aside(decisions: &mut StartDecisions) -> Option<Self> {
        let path = std::path::absolute(decisions.memory.file.as_ref()?).ok()?;
        if !path.exists() {
            return None;
        }
        let file = files::open_private(&path).ok()?;
        let is_unrelated = formats::is_unrelated(&path, &file);
        if !is_unrelated {
            if !is_exposed(&path, &file).ok()? {
                return None;
            }
            files::lock(&file).ok()?;
        }
        decisions.ignore_memory_file(Self::warning(&path, &file)?);
        (!is_unrelated).then_some(Self(path))
    }

    /// Keeps later starts from loading its records. Call this before clients can write.
    pub fn outdate(self) -> Result<(), ServeError> {
        let marker = outdated_marker(&self.0);
        files::replace(&marker, "").map_err(|error| ServeError::MemoryFile {
            path: marker.display().to_string(),
            source: error.into(),
        })
    }
}
