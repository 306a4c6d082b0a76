//! A backup in a local or mounted folder. Only the owner can read its files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::NamedTempFile;

use super::{Creation, Download, FILES_MAX, FileStore, Listing, PARTIAL_PREFIX, Upload};
use crate::error::{Error, ErrorContext, Result};

const READ_BYTES: usize = 256 << 10;

pub(super) struct LocalFolder(pub PathBuf);

struct FileDownload {
    file: File,
    path: PathBuf,
    buffer: Vec<u8>,
}

struct FileUpload {
    /// `None` once it is finished. Dropping it deletes the file.
    file: Option<NamedTempFile>,
    folder: PathBuf,
    name: String,
}

#[async_trait(?Send)]
impl FileStore for LocalFolder {
    async fn list(&self) -> Result<Listing> {
        let what = format!("cannot list the folder {}", self.0.display());
        let mut listing = Listing::new();
        let entries = unless_missing(fs::read_dir(&self.0)).or_stop(&what)?;
        for entry in entries.into_iter().flatten().take(FILES_MAX) {
            let entry = entry.or_stop(&what)?;
            // Another machine may have renamed its file meanwhile.
            if let Some(metadata) = unless_missing(fs::metadata(entry.path())).or_stop(&what)? {
                listing.insert(entry.file_name().to_string_lossy().into_owned(), metadata.len());
            }
        }
        Ok(listing)
    }

    async fn folders(&self) -> Result<Vec<String>> {
        let (what, mut names) = (format!("cannot list the folder {}", self.0.display()), vec![]);
        for entry in fs::read_dir(&self.0).or_stop(&what)?.take(FILES_MAX) {
            let entry = entry.or_stop(&what)?;
            if entry.file_type().or_stop(&what)?.is_dir() {
                names.extend(entry.file_name().into_string());
            }
        }
        Ok(names)
    }

    fn remove_if_empty(&self) {
        let _ = fs::remove_dir(&self.0);
    }

    async fn open(&self, name: &str) -> Result<Option<Box<dyn Download>>> {
        let path = self.0.join(name);
        let Some(file) = unless_missing(File::open(&path)).or_stop(path.display())? else {
            return Ok(None);
        };
        Ok(Some(Box::new(FileDownload { file, path, buffer: vec![0; READ_BYTES] })))
    }

    async fn create(&self, name: &str) -> Result<Box<dyn Upload>> {
        Ok(Box::new(FileUpload::new(&self.0, name)?))
    }

    async fn write_new(&self, name: &str, contents: Bytes) -> Result<Creation> {
        let mut upload = FileUpload::new(&self.0, name)?;
        upload.write(&contents).await?;
        upload.publish().map_err(|error| write_error(&self.0, &error))
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        unless_missing(fs::remove_file(&path)).map(drop).or_stop(path.display())
    }
}

#[async_trait(?Send)]
impl Download for FileDownload {
    async fn next(&mut self) -> Result<Option<&[u8]>> {
        let bytes = self.file.read(&mut self.buffer).or_stop(self.path.display())?;
        Ok((bytes > 0).then(|| &self.buffer[..bytes]))
    }
}

impl FileUpload {
    fn new(folder: &Path, name: &str) -> Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
        let file = created.and_then(|()| NamedTempFile::with_prefix_in(PARTIAL_PREFIX, folder));
        let file = Some(file.map_err(|error| write_error(folder, &error))?);
        Ok(Self { file, folder: folder.to_owned(), name: name.to_owned() })
    }

    /// Gives the file its name, unless that exists.
    fn publish(&mut self) -> io::Result<Creation> {
        let file = self.file.take().expect("a file is finished once");
        file.as_file().sync_all()?;
        let (path, mut creation) = (self.folder.join(&self.name), Creation::Unopposed);
        // Mounts of object stores upload a file when it is closed.
        match file.into_temp_path().persist_noclobber(&path) {
            Err(failure) if failure.error.kind() == ErrorKind::AlreadyExists => {
                // Linux also refuses a name that it knows, without asking the file system.
                creation = if has_links(&failure.path) { Creation::Refused } else { creation };
            }
            // Such mounts have neither hard links nor a rename that keeps existing files.
            Err(failure) if !path.try_exists()? => failure.path.persist(&path)?,
            _ => {}
        }
        File::open(&self.folder)?.sync_all().map(|()| creation)
    }
}

/// Whether the file system of `file` has hard links, and so creates names in one step.
fn has_links(file: &Path) -> bool {
    let link = |name: &Path| fs::hard_link(file, name);
    let folder = file.parent().unwrap_or(file);
    tempfile::Builder::new().prefix(PARTIAL_PREFIX).make_in(folder, link).is_ok()
}

#[async_trait(?Send)]
impl Upload for FileUpload {
    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let file = self.file.as_mut().expect("nothing is written after `finish`");
        file.as_file_mut().write_all(bytes).map_err(|error| write_error(&self.folder, &error))
    }

    async fn finish(&mut self) -> Result<()> {
        self.publish().map(drop).map_err(|error| write_error(&self.folder, &error))
    }

    async fn abort(self: Box<Self>) {}
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn write_error(folder: &Path, error: &io::Error) -> Error {
    let message = format!("cannot write to {}: {error}", folder.display());
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            Error::fatal(format!("{message}: free some space, or choose another folder"))
        }
        // Another run has completed the backup, and removed the files that it did not need.
        ErrorKind::NotFound if folder.is_dir() => Error::transient(message),
        _ => Error::fatal(message),
    }
}
