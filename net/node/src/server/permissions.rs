//! Warnings about files with passwords or keys that other users of the machine can read or change.
//!
//! These are not errors: memcached accepts such files, and mounted volumes often show every file
//! with mode 777.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ringcache_uring::sys;

/// Logs a warning for each exposed file. `files` has the flag and the path of each file with
/// secrets, and `user` is the user of `-u`.
pub(super) fn warn(files: &[(&str, &Path)], user: Option<&str>) {
    let node_user = user.and_then(sys::find_user);
    let trusted = [0, sys::user_id(), node_user.map_or(0, |user| user.id)];
    for (option, path) in files {
        // The code that reads the file reports if it is missing.
        if let Ok(metadata) = fs::metadata(path)
            && let Some(problem) = problem(&metadata, path, &trusted)
        {
            tracing::warn!("{option}: {problem}");
        }
    }
}

/// Returns a description of the problem and its solution if users outside `trusted` can read or
/// change the file.
fn problem(metadata: &Metadata, path: &Path, trusted: &[u32]) -> Option<String> {
    let shown = path.display();
    let advice = format!("run `chmod o-rwx {shown}`");
    match metadata.mode() {
        _ if !metadata.is_file() => None,
        mode if mode & 0o002 != 0 => Some(format!("every user can change {shown}: {advice}")),
        mode if mode & 0o004 != 0 => Some(format!("every user can read {shown}: {advice}")),
        _ if !trusted.contains(&metadata.uid()) => {
            Some(format!("{shown} belongs to user {}, who can read and change it", metadata.uid()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::problem;

    #[test]
    fn each_mode_and_owner_has_its_warning() {
        let path = std::env::temp_dir().join(format!("ringcache-secret-{}", std::process::id()));
        fs::write(&path, "user:password").expect("the temporary directory is writable");
        for (mode, expected) in
            [(0o600, None), (0o640, None), (0o644, Some("can read")), (0o602, Some("can change"))]
        {
            fs::set_permissions(&path, Permissions::from_mode(mode)).expect("it is ours");
            let metadata = fs::metadata(&path).expect("it was written");
            let found = problem(&metadata, &path, &[metadata.uid()]);
            assert_eq!(found.is_some(), expected.is_some(), "{mode:o}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{mode:o}");
        }
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("it is ours");
        let metadata = fs::metadata(&path).expect("it was written");
        assert!(
            problem(&metadata, &path, &[metadata.uid() + 1]).is_some(),
            "it belongs to another user"
        );
        fs::remove_file(&path).expect("it was written");
    }
}
