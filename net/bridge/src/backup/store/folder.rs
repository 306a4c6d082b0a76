//! A backup in a local or mounted folder. Only the owner can read its files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use bytes::Bytes;
use tempfile::NamedTempFile;

use super::{Download, FILES_MAX, FileStore, Listing, PARTIAL_PREFIX, Upload};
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

    async fn open(&self, name: &str) -> Result<Option<Box<dyn Download>>> {
        let path = self.0.join(name);
        let Some(file) = unless_missing(File::open(&path)).or_stop(path.display())? else {
            return Ok(None);
        };
        Ok(Some(Box::new(FileDownload { file, path, buffer: vec![0; READ_BYTES] })))
    }

    async fn create(&self, name: &str) -> Result<Box<dyn Upload>> {
        let folder = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        let file = folder.and_then(|()| NamedTempFile::with_prefix_in(PARTIAL_PREFIX, &self.0));
        let file = Some(file.map_err(|error| write_error(&self.0, &error))?);
        Ok(Box::new(FileUpload { file, folder: self.0.clone(), name: name.to_owned() }))
    }

    async fn write_new(&self, name: &str, contents: Bytes) -> Result<()> {
        let mut upload = self.create(name).await?;
        upload.write(&contents).await?;
        upload.finish().await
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

#[async_trait(?Send)]
impl Upload for FileUpload {
    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        let file = self.file.as_mut().expect("nothing is written after `finish`");
        file.as_file_mut().write_all(bytes).map_err(|error| write_error(&self.folder, &error))
    }

    async fn finish(&mut self) -> Result<()> {
        let file = self.file.take().expect("a file is finished once");
        let publish = || {
            file.as_file().sync_all()?;
            match file.persist_noclobber(self.folder.join(&self.name)) {
                Err(failure) if failure.error.kind() != ErrorKind::AlreadyExists => {
                    Err(failure.error)
                }
                _ => File::open(&self.folder)?.sync_all(),
            }
        };
        publish().map_err(|error| write_error(&self.folder, &error))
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
