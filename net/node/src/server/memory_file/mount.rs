//! Proves that the pages of a memory file have lived on since its process has crashed.
//!
//! They do as long as its file system stays mounted. After a new mount, the file has only what had
//! reached the disk, under the same device and inode.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;

use ringcache_uring::sys;
use serde::{Deserialize, Serialize};

/// Numbers that are unique within a boot, and that a new mount changes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct MountIdentity {
    /// The inode of the file system's folder in `/sys/fs`, which all containers share.
    file_system: Option<u64>,
    /// The mount in this namespace. Each start of a container has another one.
    mount: Option<u64>,
}

pub fn is_in_memory(file: &File) -> bool {
    sys::file_system(file) == Some("tmpfs")
}

impl MountIdentity {
    /// A network file system has none, because it can drop pages while it is mounted.
    pub fn of(file: &File) -> Self {
        let Some(kind) = sys::file_system(file) else { return Self::default() };
        Self { file_system: kernel_folder(kind, file), mount: sys::unique_mount_id(file) }
    }

    /// Whether `file` certainly has all that a process with this identity has written to it.
    pub fn has_kept(&self, file: &File) -> bool {
        let is_same = |then: Option<u64>, now| then.is_some() && then == now;
        let now = Self::of(file);
        is_in_memory(file)
            || is_same(self.file_system, now.file_system)
            || is_same(self.mount, now.mount)
    }
}

/// What a crash will cost with `--keep always` and a memory file in this place, if anything.
pub fn crash_warning(place: &File) -> Option<String> {
    let identity = MountIdentity::of(place);
    let when = match identity.mount {
        _ if is_in_memory(place) || identity.file_system.is_some() => return None,
        Some(_) => " if the next start has other mounts, as in a container or a systemd unit",
        None => "",
    };
    Some(format!(
        "On the file system of -e, a crash loses all records{when}. Put the file on tmpfs, or on \
         ext4, XFS or btrfs with /sys mounted"
    ))
}

fn kernel_folder(kind: &str, file: &File) -> Option<u64> {
    let all = Path::new("/sys/fs").join(kind);
    match kind {
        "ext4" | "xfs" | "f2fs" => {
            let device = file.metadata().ok()?.dev();
            let mut folders = fs::read_dir(all).ok()?.flatten();
            let own = folders.find(|folder| has_number(&folder.file_name(), device))?;
            Some(own.metadata().ok()?.ino())
        }
        // A file does not name its device there. Inodes only rise, so any new mount changes this.
        "btrfs" => fs::read_dir(all).ok()?.flatten().map(|folder| folder.ino()).max(),
        _ => None,
    }
}

/// Whether the block device of this name has the number `device`. `/sys/dev/block` would tell the
/// name directly, but Podman hides it.
fn has_number(name: &OsStr, device: u64) -> bool {
    let number = format!("{}:{}", libc::major(device), libc::minor(device));
    let listed = fs::read_to_string(Path::new("/sys/class/block").join(name).join("dev"));
    listed.is_ok_and(|listed| listed.trim_end() == number)
}
