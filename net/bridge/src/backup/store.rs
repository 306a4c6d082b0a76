//! The files of a backup, in a folder or in a bucket.

mod bucket;
mod folder;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::options::StoreOptions;
use crate::error::{Error, Result};
use bucket::{Bucket, BucketAccess};
use folder::LocalFolder;

/// The start of the name of a file that is being written.
pub(super) const PARTIAL_PREFIX: &str = ".partial-";
/// No backup has this many files, so a listing ends here.
const FILES_MAX: usize = 100_000;
const DOCUMENT_BYTES_MAX: usize = 64 << 20;

/// The size of each file, by its name.
pub(super) type Listing = BTreeMap<String, u64>;

/// The result of writing a file that may exist.
#[derive(PartialEq)]
pub(super) enum Creation {
    /// The file existed, and the store has refused the write in one step.
    Refused,
    /// The file is new, or the store cannot rule out that two writers replace each other's.
    Unopposed,
}

/// The place of a backup.
pub(super) enum Location {
    Folder(PathBuf),
    Bucket(Box<BucketAccess>),
}

/// Files by name. A file appears complete or not at all. Calls can block the thread, and a store
/// must stay on the event loop that has opened it.
#[async_trait(?Send)]
pub(super) trait FileStore {
    /// Returns an empty listing if the place does not exist yet.
    async fn list(&self) -> Result<Listing>;

    /// The names of the folders in this one, without symbolic links.
    async fn folders(&self) -> Result<Vec<String>>;

    /// Removes the folder itself, in a store that has folders.
    fn remove_if_empty(&self) {}

    /// Returns `None` if there is no such file.
    async fn open(&self, name: &str) -> Result<Option<Box<dyn Download>>>;

    /// Starts a file with a name that nobody else uses.
    async fn create(&self, name: &str) -> Result<Box<dyn Upload>>;

    /// Writes a small file durably. If the name exists, its file stays as it is.
    async fn write_new(&self, name: &str, contents: Bytes) -> Result<Creation>;

    /// Succeeds also if there is no such file.
    async fn delete(&self, name: &str) -> Result<()>;

    /// Reads a small file.
    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let Some(mut download) = self.open(name).await? else { return Ok(None) };
        let mut contents = Vec::new();
        while let Some(chunk) = download.next().await? {
            contents.extend_from_slice(chunk);
            if contents.len() > DOCUMENT_BYTES_MAX {
                return Err(Error::fatal(format!("{name} is too large to belong to a backup")));
            }
        }
        Ok(Some(contents))
    }
}

/// A file that is being read.
#[async_trait(?Send)]
pub(super) trait Download {
    /// Returns the next bytes, or `None` at the end.
    async fn next(&mut self) -> Result<Option<&[u8]>>;
}

/// A file that is being written.
#[async_trait(?Send)]
pub(super) trait Upload {
    async fn write(&mut self, bytes: &[u8]) -> Result<()>;

    /// Makes the file durable and visible.
    async fn finish(&mut self) -> Result<()>;

    /// Frees the space of a file that was not finished, as far as the store still answers.
    async fn abort(self: Box<Self>);
}

impl Location {
    /// Parses an argument, and makes no request. Errors: an invalid URL, or no keys for it.
    pub fn parse(text: &str, options: &StoreOptions) -> Result<Self> {
        match text.split_once("://") {
            Some(("s3", path)) => {
                let variables = std::env::vars_os().filter_map(|(name, value)| {
                    Some((name.into_string().ok()?, value.into_string().ok()?))
                });
                Ok(Self::Bucket(Box::new(BucketAccess::new(path, options, variables)?)))
            }
            _ if options.endpoint.is_some() || options.instance_credentials => {
                Err(Error::fatal("the flags of an object store need a name like s3://BUCKET/PATH"))
            }
            Some(("file", path)) if !path.is_empty() => Ok(Self::Folder(path.into())),
            None if !text.is_empty() && !text.to_ascii_lowercase().starts_with("s3:") => {
                Ok(Self::Folder(text.into()))
            }
            _ => Err(Error::fatal("name a backup by its folder, or as s3://BUCKET/PATH")),
        }
    }

    /// The folder `name` in this place.
    pub fn join(self, name: &str) -> Result<Self> {
        Ok(match self {
            Self::Folder(path) => Self::Folder(path.join(name)),
            Self::Bucket(access) => Self::Bucket(Box::new(access.join(name)?)),
        })
    }

    pub fn connect(&self, timeout: Duration) -> Result<Box<dyn FileStore>> {
        Ok(match self {
            Self::Folder(path) => Box::new(LocalFolder(path.clone())),
            Self::Bucket(access) => Box::new(Bucket::connect(access, timeout)?),
        })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => path.display().fmt(formatter),
            Self::Bucket(access) => formatter.write_str(&access.url),
        }
    }
}
