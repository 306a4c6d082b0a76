//! A list of keys in a temporary file, which needs the same memory for any length.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;

use async_trait::async_trait;
use bytes::{Buf, Bytes};

use super::copies::EXPIRY_TOLERANCE_SECONDS;
use super::old_server::{KeyList, PAGE_KEYS};
use crate::change::expires_after;
use crate::error::{ErrorContext, Result};

const FILE_ERROR: &str = "cannot use a temporary file (set TMPDIR)";
/// An entry has the key's length in one byte, its expiry time in four, and the key.
const ENTRY_BYTES_MAX: usize = 5 + u8::MAX as usize;

/// A list that keys are appended to. The file disappears with the list and its readers.
pub(super) struct KeyFile {
    file: BufWriter<File>,
    keys: u64,
    bytes: u64,
}

/// Reads the keys that a [`KeyFile`] had when the reader was created.
pub(super) struct KeyFileReader {
    file: File,
    keys: u64,
    offset: u64,
    end: u64,
}

impl KeyFile {
    pub fn new() -> Result<Self> {
        let file = BufWriter::new(tempfile::tempfile().or_stop(FILE_ERROR)?);
        Ok(Self { file, keys: 0, bytes: 0 })
    }

    /// Appends a key of at most 255 bytes. Readers omit it from shortly before the Unix time
    /// `expires`, unless that is 0.
    pub fn push(&mut self, key: &[u8], expires: u32) -> Result<()> {
        let length = u8::try_from(key.len()).or_stop("a listed key is too long")?;
        for part in [&[length][..], &expires.to_be_bytes(), key] {
            self.file.write_all(part).or_stop(FILE_ERROR)?;
            self.bytes += part.len() as u64;
        }
        self.keys += 1;
        Ok(())
    }

    pub fn reader(&mut self) -> Result<KeyFileReader> {
        self.file.flush().or_stop(FILE_ERROR)?;
        let file = self.file.get_ref().try_clone().or_stop(FILE_ERROR)?;
        Ok(KeyFileReader { file, keys: self.keys, offset: 0, end: self.bytes })
    }
}

#[async_trait(?Send)]
impl KeyList for KeyFileReader {
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        let bytes = (self.end - self.offset).min((PAGE_KEYS * ENTRY_BYTES_MAX) as u64);
        if bytes == 0 {
            return Ok(None);
        }
        let mut buffer = vec![0; bytes as usize];
        self.file.read_exact_at(&mut buffer, self.offset).or_stop(FILE_ERROR)?;
        let (mut entries, mut keys) = (Bytes::from(buffer), Vec::new());
        let soon = expires_after(EXPIRY_TOLERANCE_SECONDS);
        for _ in 0..PAGE_KEYS {
            let Ok(length) = entries.try_get_u8() else { break };
            let (expires, key) = (entries.get_u32(), entries.split_to(length.into()));
            if expires == 0 || expires > soon {
                keys.push(key);
            }
        }
        self.offset += bytes - entries.len() as u64;
        Ok(Some(keys))
    }

    fn total(&self) -> Option<u64> {
        Some(self.keys)
    }
}
