//! The files and the units of this machine.

use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, fchown};
use std::path::Path;
use std::process::Command;

use ringcache_node::files::{self, NEW_SUFFIX, PRIVATE_MODE, Replacement};
use ringcache_uring::sys;

use super::changes::PresentFiles;
use crate::bundle::{self, Bundle};

/// The unit of a proxy, or of all nodes of a machine.
pub const SERVICE: &str = "ringcached.service";

const TMPFS: &str = "/run/ringcache";
const TMPFS_UNIT: &str = "run-ringcache.mount";

/// Runs `systemctl`. The error has its output.
pub fn systemctl(arguments: &[&str]) -> Result<(), String> {
    let failed = |reason: &str| format!("`systemctl {}` has failed: {reason}", arguments.join(" "));
    let output = Command::new("systemctl").args(arguments).output();
    let output = output.map_err(|error| failed(&error.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default()))
}

/// Asks `systemctl` a question.
pub fn succeeds(arguments: &[&str]) -> bool {
    systemctl(arguments).is_ok()
}

/// Gives the mounted tmpfs of the memory files the size that its unit names, which is `bytes`.
pub fn resize_tmpfs(bytes: u64) -> Result<(), String> {
    let size = || {
        let size = fs::File::open(TMPFS).and_then(|folder| sys::total_bytes(folder.as_fd()));
        size.map_err(|error| format!("{TMPFS}: {error}"))
    };
    if size()? != bytes {
        // The kernel refuses to shrink a tmpfs below its contents. The larger size does no harm.
        _ = systemctl(&["reload", TMPFS_UNIT]);
    }
    if size()? < bytes {
        return Err(format!(
            "{TMPFS} has not grown to {} MiB, so the nodes would lack memory. `journalctl -u \
             {TMPFS_UNIT}` has the reason. Then run this command again",
            bytes >> 20
        ));
    }
    Ok(())
}

pub fn read_present(bundle: &Bundle) -> Result<PresentFiles, String> {
    let mut present = PresentFiles::new();
    for path in bundle.files.keys().copied().chain([bundle::PROXY_FLAGS]) {
        match files::read(&Path::new("/").join(path), bundle::BYTES_MAX) {
            Ok(contents) => _ = present.insert(path, contents),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(format!("/{path}: {error}")),
        }
    }
    Ok(present)
}

/// Replaces the file at a path of a bundle atomically.
pub fn install(path: &str, text: &str) -> Result<(), String> {
    let write = || -> io::Result<()> {
        let target = Path::new("/").join(path);
        let directory = files::folder_of(&target)?;
        if !directory.exists() {
            DirBuilder::new().mode(0o755).create(&directory)?;
            // The umask of root may hide it from the nodes.
            fs::set_permissions(&directory, Permissions::from_mode(0o755))?;
        }
        let mut new = Replacement::create(&target, NEW_SUFFIX, PRIVATE_MODE)?;
        new.file().write_all(text.as_bytes())?;
        if bundle::is_private(path) {
            let user = sys::find_user(bundle::SERVICE_USER).ok_or(ErrorKind::NotFound)?;
            fchown(&*new.file(), None, Some(user.group))?;
        }
        new.file().set_permissions(Permissions::from_mode(bundle::mode_of(path)))?;
        new.commit()
    };
    write().map_err(|error| format!("/{path}: {error}"))
}
