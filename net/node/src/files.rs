//! Safe access to files that other users may have created or replaced: without blocking on them and
//! without following their links. New versions replace files atomically.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ringcache_uring::sys;

use crate::retry;

/// Why files are loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadCause {
    /// The node is starting, or an operator has requested a reload.
    Requested,
    /// The files have changed. That may be an accident, so the reload must not lock clients out.
    Changed,
}

/// Reads a file of at most `bytes_max` bytes, or a pipe, such as the shell's `<(command)`.
///
/// Errors: the file is missing, unreadable or larger; a pipe sends nothing for a second.
pub fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // A pipe without a writer would block the open call.
    let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let (mut file, mut bytes) = (file.take(bytes_max + 1), Vec::new());
    retry::until_released(
        || file.read_to_end(&mut bytes),
        |error| error.kind() == ErrorKind::WouldBlock,
    )?;
    if bytes.len() as u64 > bytes_max {
        return Err(io::Error::other(format!("the file has more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

/// Replaces the file at `path` atomically, as [`Replacement`] does.
///
/// Errors: the directory is not writable; `path` is a link, a device or a pipe. Otherwise root
/// could replace `/dev/null`.
pub fn replace(path: &Path, text: &str) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::new(
            ErrorKind::AlreadyExists,
            "the path exists and is not a regular file",
        ));
    }
    let mut new = Replacement::create(path, NEW_SUFFIX, PUBLIC_MODE)?;
    new.file().write_all(text.as_bytes())?;
    new.commit()
}

/// Suffix of the temporary file, for paths that only one process writes at a time.
pub const NEW_SUFFIX: &str = ".new";
/// Mode of a file that every user may read, if the umask allows it.
const PUBLIC_MODE: u32 = 0o666;

/// A new version of a file. Even after a crash, its path has either the old version or the complete
/// new one. Dropping it before [`Replacement::commit`] removes it.
pub struct Replacement {
    path: PathBuf,
    temporary: PathBuf,
    file: File,
    is_committed: bool,
}

impl Replacement {
    /// Creates an empty file next to `path`, with `suffix` appended to its name. Removes any file
    /// that another process or user has left there, and does not follow links.
    pub fn create(path: &Path, suffix: &str, mode: u32) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        let temporary = with_suffix(&path, suffix);
        remove(&temporary)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        Ok(Self { path, temporary, file, is_committed: false })
    }

    /// The file to write to.
    pub fn file(&mut self) -> &mut File {
        &mut self.file
    }

    /// Whether nobody has removed or replaced the temporary file.
    pub fn exists(&self) -> bool {
        is_at(&self.temporary, &self.file)
    }

    /// Writes the file to disk and renames it to its path.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.path)?;
        self.is_committed = true;
        sync_directory(&self.path)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.is_committed
            && let Err(error) = remove(&self.temporary)
        {
            tracing::warn!(
                path = %self.temporary.display(),
                %error,
                "cannot remove an incomplete file"
            );
        }
    }
}

/// Whether `path` still leads to an open file.
pub fn is_at(path: &Path, file: &File) -> bool {
    let identity = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
    let named = fs::symlink_metadata(path).map(identity);
    named.is_ok_and(|named| file.metadata().is_ok_and(|own| identity(own) == named))
}

/// Removes a file. Returns false if there is none.
pub fn remove(path: &Path) -> io::Result<bool> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        // A read-only file system refuses even that.
        Err(_) if fs::symlink_metadata(path).is_err_and(|it| it.kind() == ErrorKind::NotFound) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// The absolute path of the folder in which a file is, or would be created.
pub fn folder_of(file: &Path) -> io::Result<PathBuf> {
    let mut path = std::path::absolute(file)?;
    path.pop();
    Ok(path)
}

/// Syncs the directory of a file, which makes the file's creation, renaming or removal durable.
/// `path` must be absolute.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    let directory = path.parent().expect("a path from the root to a file has a directory");
    File::open(directory)?.sync_all()
}

/// Errors: the file was removed or replaced, so that no later process will find it.
pub fn check_at(path: &Path, file: &File) -> io::Result<()> {
    let gone = || io::Error::other(format!("{} was removed or replaced", path.display()));
    is_at(path, file).then_some(()).ok_or_else(gone)
}

/// Mode of private files: their contents belong to clients, or decide what this process does.
pub const PRIVATE_MODE: u32 = 0o600;

/// Why a file that only this process may use cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum PrivateFileError {
    /// The path is a directory, a device or a pipe.
    #[error("not a regular file")]
    Kind,
    /// The last component of the path is a symbolic link, which another user may have created.
    #[error("it is a symbolic link: name the file itself")]
    Link,
    /// The file belongs to another user, who could read and change it.
    #[error("it belongs to user {0}: run the server or its --check as that user, as with -u")]
    Foreign(u32),
    /// Another process holds the lock.
    #[error("another process uses it, or two flags name it")]
    Locked,
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// Opens or creates a regular file of this process's user for reading and writing.
///
/// Errors: the path is something else, or the file belongs to another user.
pub fn open_private(path: &Path) -> Result<File, PrivateFileError> {
    open_own(OpenOptions::new().write(true).create(true).truncate(false).mode(PRIVATE_MODE), path)
}

/// Like [`open_private`], but only for reading. `None` if there is no such file.
pub fn inspect_private(path: &Path) -> Result<Option<File>, PrivateFileError> {
    match open_own(&mut OpenOptions::new(), path) {
        Err(PrivateFileError::Io(error)) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The first bytes of Ringcache's files of records.
pub const LABEL: [u8; 4] = *b"RING";

/// Refuses a file of records that a program without [`lock`] writes to, as memcached does. Call
/// this before the file is opened for writing.
///
/// A label of Ringcache leaves the decision to the lock, because a node releases that long before
/// its mapping ends. memcached overwrites the label at its start.
pub fn check_unused(path: &Path) -> Result<(), PrivateFileError> {
    let Ok(Some(mut file)) = inspect_private(path) else { return Ok(()) };
    let mut label = [0; 4];
    if file.read_exact(&mut label).is_ok() && label == LABEL {
        return Ok(());
    }
    let check = || if sys::has_writer(&file) { Err(PrivateFileError::Locked) } else { Ok(()) };
    retry::until_released(check, |_| true)
}

fn open_own(options: &mut OpenOptions, path: &Path) -> Result<File, PrivateFileError> {
    // O_NONBLOCK: opening a pipe would otherwise wait for its other end.
    options.read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW);
    let file = options.open(path).map_err(|error| match error.raw_os_error() {
        Some(libc::ELOOP) => PrivateFileError::Link,
        _ => error.into(),
    })?;
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        Err(PrivateFileError::Kind)
    } else if metadata.uid() != sys::user_id() {
        Err(PrivateFileError::Foreign(metadata.uid()))
    } else {
        Ok(file)
    }
}

/// Locks a file until it is closed. Waits up to a second for a killed process that still holds the
/// lock.
pub fn lock(file: &File) -> Result<(), PrivateFileError> {
    let is_locked = |error: &TryLockError| matches!(error, TryLockError::WouldBlock);
    retry::until_released(|| file.try_lock(), is_locked).map_err(|error| match error {
        TryLockError::WouldBlock => PrivateFileError::Locked,
        TryLockError::Error(error) => error.into(),
    })
}

/// The Unix time in milliseconds at which a file was last changed; `None` if it is empty.
pub fn changed_at(metadata: &fs::Metadata) -> Option<u64> {
    let millis = metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000;
    u64::try_from(millis).ok().filter(|_| metadata.len() > 0)
}

/// `path` with `suffix` appended.
pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path);
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::symlink;
    use std::process::Command;

    use super::{NEW_SUFFIX, Replacement, read, replace};

    /// Two nodes can keep their files in one directory, with names that differ only at the end.
    #[test]
    fn replacing_two_files_at_once_mixes_nothing() {
        let directory =
            std::env::temp_dir().join(format!("ringcache-versions-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("the temporary directory is writable");
        let paths = ["node.1", "node.2", "node"].map(|name| directory.join(name));
        let mut versions = paths
            .each_ref()
            .map(|path| Replacement::create(path, NEW_SUFFIX, 0o600).expect("writable"));
        for (version, text) in versions.iter_mut().zip(["1", "2", "3"]) {
            version.file().write_all(text.as_bytes()).expect("writable");
        }
        assert!(paths.iter().all(|path| !path.exists()));
        let [first, second, dropped] = versions;
        first.commit().and(second.commit()).expect("writable");
        drop(dropped);
        let texts = paths.each_ref().map(|path| fs::read_to_string(path).ok());
        assert_eq!(texts, [Some("1".to_owned()), Some("2".to_owned()), None]);
        assert_eq!(fs::read_dir(&directory).expect("readable").count(), 2, "nothing else is left");
        fs::remove_dir_all(&directory).expect("it was created above");
    }

    #[test]
    fn only_regular_files_are_replaced() {
        let directory =
            std::env::temp_dir().join(format!("ringcache-files-{}", std::process::id()));
        fs::create_dir_all(&directory).expect("the temporary directory is writable");
        let (path, victim) = (directory.join("pid"), directory.join("victim"));
        fs::write(&victim, "data").expect("the directory is writable");
        symlink(&victim, directory.join("pid.new")).expect("the directory is writable");
        for text in ["1\n", "2\n"] {
            replace(&path, text).expect("the directory is writable");
            assert_eq!(fs::read_to_string(&path).expect("it was written"), text);
        }
        let link = directory.join("link");
        symlink(&victim, &link).expect("the directory is writable");
        assert!(replace(&link, "3\n").is_err() && replace(&directory, "3\n").is_err());
        assert_eq!(fs::read(&victim).expect("it is left alone"), b"data");

        assert_eq!(read(&victim, 4).expect("it fits"), b"data");
        assert!(read(&victim, 3).is_err(), "it is larger");
        let pipe = directory.join("pipe");
        let made = Command::new("mkfifo").arg(&pipe).status().expect("coreutils are everywhere");
        assert!(
            made.success() && read(&pipe, 4).is_ok_and(|bytes| bytes.is_empty()),
            "nobody writes to it"
        );
        assert!(replace(&pipe, "3\n").is_err(), "a device is treated like a pipe");
        fs::remove_dir_all(&directory).expect("it was created above");
    }
}
