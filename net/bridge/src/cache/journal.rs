//! The file in which a load or an import lists the keys that it has written, across restarts.
//!
//! ```text
//! file     pages, of which the first holds the caller's header
//! page     length u32, entries
//! entry    fate u8, key length u8, key; for a stored value also expiry u32, version u64 or 0
//! ```

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use crate::change::{Action, Change};
use crate::error::{Error, Result};

const LENGTH_BYTES: u64 = 4;

/// What a write has done with a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum KeyFate {
    Stored {
        expires: u32,
        version: u64,
    },
    /// The key is rightly absent, or its value was reported as bad input.
    Removed,
    /// A floor of packed delete markers has refused the value.
    Refused,
    /// All keys with this prefix were deleted.
    Cleared,
}

impl KeyFate {
    pub(super) fn of(change: &Change) -> Self {
        match change.action {
            Action::Set { expires, .. } => {
                Self::Stored { expires, version: change.version().unwrap_or(0) }
            }
            Action::Delete => Self::Removed,
            Action::Clear => Self::Cleared,
        }
    }
}

/// An open journal. It is not flushed to the disk, so a power failure can shorten it.
pub(super) struct KeyJournal {
    path: PathBuf,
    file: File,
    /// The offsets of the first page of entries, and of the end of the last complete one.
    start: u64,
    end: u64,
    page: Vec<u8>,
    /// False only if no entry has [`KeyFate::Refused`].
    pub(super) may_have_refusals: bool,
}

impl KeyJournal {
    /// Continues the journal at `path`, or creates it with `header`. Also returns its header.
    pub(super) fn open(path: &Path, header: &[u8]) -> Result<(Self, Bytes)> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|error| file_error(path, &error))?;
        let (path, page) = (path.to_owned(), Vec::new());
        let mut journal = Self { path, file, start: 0, end: 0, page, may_have_refusals: false };
        let header = journal.recover(header).map_err(|error| file_error(&journal.path, &error))?;
        Ok((journal, header))
    }

    /// Drops a page that a crash has torn, and returns the header.
    fn recover(&mut self, header: &[u8]) -> io::Result<Bytes> {
        let size = self.file.metadata()?.len();
        while self.end + LENGTH_BYTES <= size {
            match self.page_length(self.end)? {
                length if length == 0 || self.end + LENGTH_BYTES + length > size => break,
                length => self.end += LENGTH_BYTES + length,
            }
        }
        self.file.set_len(self.end)?;
        self.may_have_refusals = self.end > 0;
        if self.end == 0 {
            self.page = [&[0; LENGTH_BYTES as usize], header].concat();
            self.write_page()?;
        }
        let header = self.read_page(0)?;
        self.start = LENGTH_BYTES + header.len() as u64;
        Ok(header)
    }

    /// Appends one page. Cost: one system call.
    pub(super) fn append<'a>(
        &mut self,
        entries: impl IntoIterator<Item = (&'a [u8], KeyFate)>,
    ) -> Result<()> {
        self.page.clear();
        self.page.put_u32_le(0);
        for (key, fate) in entries {
            let Ok(length) = u8::try_from(key.len()) else { continue };
            let code = match fate {
                KeyFate::Stored { .. } => b'S',
                KeyFate::Removed => b'D',
                KeyFate::Refused => b'R',
                KeyFate::Cleared => b'C',
            };
            self.page.extend_from_slice(&[code, length]);
            self.page.extend_from_slice(key);
            if let KeyFate::Stored { expires, version } = fate {
                self.page.extend_from_slice(&expires.to_le_bytes());
                self.page.extend_from_slice(&version.to_le_bytes());
            }
            self.may_have_refusals |= fate == KeyFate::Refused;
        }
        self.write_page().map_err(|error| file_error(&self.path, &error))
    }

    fn write_page(&mut self) -> io::Result<()> {
        let (length, entries) = self.page.split_at_mut(LENGTH_BYTES as usize);
        if !entries.is_empty() {
            length.copy_from_slice(&(entries.len() as u32).to_le_bytes());
            self.file.write_all_at(&self.page, self.end)?;
            self.end += self.page.len() as u64;
        }
        Ok(())
    }

    /// Returns the entries of each page, in the order in which they were appended.
    pub(super) fn pages(&self) -> impl Iterator<Item = Result<Vec<(Bytes, KeyFate)>>> {
        let mut offset = self.start;
        std::iter::from_fn(move || {
            let page = (offset < self.end).then(|| self.read_page(offset))?;
            offset = page.as_ref().map_or(self.end, |it| offset + LENGTH_BYTES + it.len() as u64);
            let entries = page.map(|mut page| std::iter::from_fn(|| entry(&mut page)).collect());
            Some(entries.map_err(|error| file_error(&self.path, &error)))
        })
    }

    fn page_length(&self, offset: u64) -> io::Result<u64> {
        let mut length = [0; LENGTH_BYTES as usize];
        self.file.read_exact_at(&mut length, offset)?;
        Ok(u32::from_le_bytes(length).into())
    }

    fn read_page(&self, offset: u64) -> io::Result<Bytes> {
        let mut page = vec![0; self.page_length(offset)? as usize];
        self.file.read_exact_at(&mut page, offset + LENGTH_BYTES)?;
        Ok(page.into())
    }
}

fn entry(page: &mut Bytes) -> Option<(Bytes, KeyFate)> {
    let (code, length) = (page.try_get_u8().ok()?, usize::from(page.try_get_u8().ok()?));
    let key = (length <= page.len()).then(|| page.split_to(length))?;
    let fate = match code {
        b'S' => KeyFate::Stored {
            expires: page.try_get_u32_le().ok()?,
            version: page.try_get_u64_le().ok()?,
        },
        b'D' => KeyFate::Removed,
        b'R' => KeyFate::Refused,
        b'C' => KeyFate::Cleared,
        _ => return None,
    };
    Some((key, fate))
}

fn file_error(path: &Path, error: &io::Error) -> Error {
    Error::fatal(format!("cannot use {} (set another `state`): {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_journal_continues_before_a_torn_page() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let stored = KeyFate::Stored { expires: 1, version: 2 };
        let (mut journal, _) = KeyJournal::open(file.path(), b"first").unwrap();
        journal.append([(&b"a"[..], stored), (&b""[..], KeyFate::Cleared)]).unwrap();
        journal.append([(&b"torn"[..], stored)]).unwrap();
        file.as_file().set_len(journal.end - 1).unwrap();
        let (mut journal, header) = KeyJournal::open(file.path(), b"second").unwrap();
        journal.append([(&b"b"[..], KeyFate::Refused)]).unwrap();
        let entries: Vec<_> = journal.pages().flat_map(Result::unwrap).collect();
        let expected = [("a", stored), ("", KeyFate::Cleared), ("b", KeyFate::Refused)];
        assert_eq!(entries, expected.map(|(key, fate)| (Bytes::from(key), fate)));
        assert_eq!(header, "first");
    }
}
