//! Replaces backups atomically: writes a temporary file that is synced and then renamed.
//!
//! Even after a crash, the path therefore has either the earlier file or the complete new one. The
//! next backup to the same path removes temporary files of processes that were killed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use ringcache_uring::driver::IoInterface;

use super::FileFault;
use super::format::{BackupHeader, HEAD_BYTES};
use super::output::BackupOutput;
use crate::files::Replacement;

/// Mode of the file, which contains clients' data.
const MODE: u32 = 0o600;

/// Creates a temporary file for the backup with this `identity` at `path`.
///
/// Errors: the file at `path` is not a backup; a system call failed.
pub fn create(
    path: &Path,
    identity: u64,
    interface: IoInterface,
) -> Result<BackupOutput, FileFault> {
    let path = std::path::absolute(path)?;
    if !is_replaceable(&path)? {
        return Err(FileFault::WouldOverwrite);
    }
    remove_stale(&path)?;
    // In containers, servers that share a volume can have the same process ID.
    let mut file = Replacement::create(&path, &format!("{TEMPORARY_INFIX}{identity:016x}"), MODE)?;
    // The lock shows other processes that this temporary file is in use.
    file.file().lock()?;
    Ok(BackupOutput::new(file, interface))
}

/// Separates the file name from the backup's identity in the name of a temporary file.
const TEMPORARY_INFIX: &str = ".tmp-";

/// Whether `path` does not exist or is a backup that may be replaced.
fn is_replaceable(path: &Path) -> Result<bool, FileFault> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        Err(error) => return Err(error.into()),
        Ok(metadata) if !metadata.is_file() => return Ok(false),
        Ok(metadata) if metadata.len() == 0 => return Ok(true),
        Ok(_) => {}
    }
    let mut begin = Vec::new();
    File::open(path)?.take(HEAD_BYTES as u64 * 128).read_to_end(&mut begin)?;
    match BackupHeader::decode(&begin) {
        Err(newer @ FileFault::Newer(_)) => Err(newer),
        decoded => Ok(!matches!(decoded, Err(FileFault::Foreign))),
    }
}

/// Removes temporary files for `path` that other processes have left behind.
fn remove_stale(path: &Path) -> io::Result<()> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::from(io::ErrorKind::IsADirectory));
    };
    let prefix = [name.as_encoded_bytes(), TEMPORARY_INFIX.as_bytes()].concat();
    for found in fs::read_dir(directory)? {
        let found = found?.path();
        let is_temporary =
            found.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(&prefix));
        // A process that is still writing the file holds its lock.
        let is_stale = is_temporary
            && OpenOptions::new()
                .write(true)
                .custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW)
                .open(&found)
                .is_ok_and(|file| file.try_lock().is_ok());
        if is_stale {
            fs::remove_file(&found)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use ringcache_engine::{Slot, Version};

    use super::{BackupHeader, IoInterface, create};
    use crate::backup::BackupWriter;
    use crate::backup::format::BackupFileKind;

    /// Goal: an unfinished backup never replaces a finished one. Method: one process writes two
    /// backups to the same path, like two servers with the same process ID.
    #[test]
    fn simultaneous_backups_to_one_path_mix_nothing() {
        let directory =
            std::env::temp_dir().join(format!("ringcache-writers-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("the temporary directory is writable");
        let path = directory.join("backup");
        let writer = |identity| {
            let (first, last, since) = (Slot(0), Slot(0), vec![Version::ZERO]);
            let header = BackupHeader {
                kind: BackupFileKind::Whole,
                identity,
                base: 0,
                history: 1,
                unix_millis: 1,
                first,
                last,
                since,
            };
            let output = create(&path, identity, IoInterface::Uring).expect("it is writable");
            BackupWriter::new(output, &header, false).expect("the header is only buffered")
        };
        let (finished, unfinished) = (writer(1), writer(2));
        let (summary, output) = finished.close(vec![Version::ZERO], 1).expect("it is buffered");
        output.commit().expect("the directory is writable");
        assert_eq!(fs::metadata(&path).expect("it was renamed").len(), summary.file_bytes);
        drop(unfinished);
        assert_eq!(fs::read_dir(&directory).expect("readable").count(), 1, "nothing else is left");
        fs::remove_dir_all(&directory).expect("it was created above");
    }
}
