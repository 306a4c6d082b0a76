//! The label of a flash file, and the file with the saved index.
//!
//! ```text
//! label   "RINGFLSH" | format 4 | identity 16 | number of the file 4
//! index   "RINGFLSI" | format 4 | identity 16 | hash seed 16 | replicated 1
//!         | clock: length 4, bytes | files: count 4, length 8 each | the engine's state
//!         | CRC32C of everything 4
//! ```
//!
//! Integers are little-endian. The identity changes at each start.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use memmap2::Mmap;
use ringcache_engine::checksum::{crc32c, crc32c_append};
use ringcache_engine::{FLASH_BLOCK_BYTES, HashSeed};
use ringcache_uring::sys;

use super::FlashFileError;
use crate::files::{self, NEW_SUFFIX, PRIVATE_MODE, Replacement};

const LABEL_MAGIC: &[u8; 8] = b"RINGFLSH";
const INDEX_MAGIC: &[u8; 8] = b"RINGFLSI";
/// The files that Ringcache writes for other purposes start with this too.
const COMMON_MAGIC: &[u8] = b"RING";
const FORMAT: u32 = 1;
const LABEL_BYTES: usize = 32;
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// What the start of a file says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Label {
    Empty,
    /// Another program has written it, as after a switch from memcached.
    Foreign,
    Own {
        identity: u128,
        number: u32,
        file_bytes: u64,
    },
}

/// The first block of a file.
pub(super) fn label(identity: u128, number: usize) -> Vec<u8> {
    let (format, number) = (FORMAT.to_le_bytes(), (number as u32).to_le_bytes());
    let mut block = [&LABEL_MAGIC[..], &format, &identity.to_le_bytes(), &number].concat();
    block.resize(FLASH_BLOCK_BYTES as usize, 0);
    block
}

impl Label {
    /// Errors: the file must not be overwritten.
    pub(super) fn read(file: &File) -> Result<Self, FlashFileError> {
        let (mut bytes, file_bytes) = ([0; LABEL_BYTES], file.metadata()?.len());
        file.read_exact_at(&mut bytes[..file_bytes.min(LABEL_BYTES as u64) as usize], 0)?;
        let fields = &mut &bytes[..];
        match (take(fields), take(fields).map(u32::from_le_bytes), take(fields), take(fields)) {
            _ if file_bytes == 0 => Ok(Self::Empty),
            (Some(magic), Some(format), Some(identity), Some(number)) if magic == *LABEL_MAGIC => {
                let (identity, number) =
                    (u128::from_le_bytes(identity), u32::from_le_bytes(number));
                let own = Self::Own { identity, number, file_bytes };
                if format > FORMAT { Err(FlashFileError::Format(format)) } else { Ok(own) }
            }
            _ if bytes.starts_with(COMMON_MAGIC) => Err(FlashFileError::OtherPurpose),
            _ => Ok(Self::Foreign),
        }
    }
}

/// The state of the node at the stop that has saved an index.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StopHeader {
    pub identity: u128,
    pub seed: HashSeed,
    pub had_replication: bool,
    /// Also identifies the stop.
    pub clock: Vec<u8>,
    pub file_bytes: Vec<u64>,
}

impl StopHeader {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [&INDEX_MAGIC[..], &FORMAT.to_le_bytes()].concat();
        bytes.extend([self.identity, self.seed.0].map(u128::to_le_bytes).as_flattened());
        bytes.push(self.had_replication.into());
        bytes.extend((self.clock.len() as u32).to_le_bytes());
        bytes.extend(&self.clock);
        bytes.extend((self.file_bytes.len() as u32).to_le_bytes());
        bytes.extend(self.file_bytes.iter().flat_map(|length| length.to_le_bytes()));
        bytes
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let count = |bytes: &mut &[u8]| take(bytes).map(|it| u32::from_le_bytes(it) as usize);
        if (take(bytes)?, take(bytes)?) != (*INDEX_MAGIC, FORMAT.to_le_bytes()) {
            return None;
        }
        let (identity, seed) =
            (u128::from_le_bytes(take(bytes)?), u128::from_le_bytes(take(bytes)?));
        let had_replication = take(bytes)? != [0];
        let clock_bytes = count(bytes)?;
        let clock = bytes.split_off(..clock_bytes)?.to_vec();
        let lengths = (0..count(bytes)?).map(|_| take(bytes).map(u64::from_le_bytes));
        let file_bytes = lengths.collect::<Option<_>>()?;
        Some(Self { identity, seed: HashSeed(seed), had_replication, clock, file_bytes })
    }
}

fn take<const BYTES: usize>(bytes: &mut &[u8]) -> Option<[u8; BYTES]> {
    bytes.split_off(..BYTES)?.try_into().ok()
}

/// An index that matches its checksum and the files.
pub(super) struct SavedIndex {
    pub header: StopHeader,
    map: Mmap,
    index_at: usize,
}

impl SavedIndex {
    /// The bytes for the engine.
    pub fn index(&self) -> &[u8] {
        &self.map[self.index_at..self.map.len() - size_of::<u32>()]
    }

    fn open(path: &Path) -> io::Result<Self> {
        let flags = libc::O_NONBLOCK | libc::O_NOFOLLOW;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        if !file.metadata()?.is_file() || file.metadata()?.uid() != sys::user_id() {
            return Err(io::Error::other("it is not a regular file of this user"));
        }
        let map = sys::map_file(&file)?;
        let is_intact = |(body, crc): &(&[u8], &[u8; 4])| crc32c(body).to_le_bytes() == **crc;
        let corrupted = || io::Error::other("it is truncated or corrupted");
        let (mut rest, _) = map.split_last_chunk().filter(is_intact).ok_or_else(corrupted)?;
        let header = StopHeader::decode(&mut rest).ok_or_else(corrupted)?;
        Ok(Self { header, index_at: map.len() - size_of::<u32>() - rest.len(), map })
    }
}

fn index_path(first: &Path) -> PathBuf {
    files::with_suffix(first, ".meta")
}

/// Reads the index next to the first file. The error says why the files' contents are lost. Returns
/// `None` for new files.
pub(super) fn read(
    first: &Path,
    labels: &[Label],
    file_bytes: &[u64],
) -> Option<Result<SavedIndex, String>> {
    let (path, lost) = (index_path(first), |reason: &str| Some(Err(reason.to_owned())));
    let saved = match SavedIndex::open(&path) {
        _ if labels.contains(&Label::Foreign) => {
            return lost("a file has the contents of another program, which are overwritten");
        }
        Ok(saved) => saved,
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return lost(&format!("cannot use {}: {error}", path.display()));
        }
        Err(_) if labels.iter().all(|label| *label == Label::Empty) => return None,
        Err(_) => {
            return lost(
                "the last process saved no index: that needs SIGUSR1, and -e if it replicates",
            );
        }
    };
    let identity = saved.header.identity;
    let expected = (0..).zip(file_bytes).map(|(number, &file_bytes)| Label::Own {
        identity,
        number,
        file_bytes,
    });
    match saved.header.file_bytes == file_bytes {
        false => lost("the files or sizes of ext_path have changed"),
        true if expected.eq(labels.iter().copied()) => Some(Ok(saved)),
        true => lost("a file was truncated, replaced or used since its index was saved"),
    }
}

/// Deletes the index durably.
pub(super) fn remove(first: &Path) -> io::Result<()> {
    let path = index_path(first);
    files::remove(&files::with_suffix(&path, NEW_SUFFIX))?;
    if files::remove(&path)? { files::sync_directory(&path) } else { Ok(()) }
}

/// Computes the checksum of everything that is written.
struct Checksummed<'f>(&'f mut File, u32);

impl Write for Checksummed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.0.write(bytes)?;
        self.1 = crc32c_append(self.1, &bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the index durably. `write_index` adds the engine's state.
pub(super) fn write(
    first: &Path,
    header: &StopHeader,
    write_index: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<()> {
    let mut new = Replacement::create(&index_path(first), NEW_SUFFIX, PRIVATE_MODE)?;
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, Checksummed(new.file(), 0));
    out.write_all(&header.encode())?;
    write_index(&mut out)?;
    let Checksummed(file, crc) = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    file.write_all(&crc.to_le_bytes())?;
    new.commit()
}
