//! The label of a flash file, and the saved index.
//!
//! ```text
//! label   "RINGFLSH" | format 4 | identity 16 | number of the file 4 | Unix milliseconds of the
//!         start 8 | offset of the index 8
//! index   "RINGFLSI" | format 4 | identity 16 | hash seed 16 | replicated 1
//!         | clock: length 4, bytes | files: count 4, length 8 each | the engine's state
//!         | CRC32C of everything 4
//! ```
//!
//! Integers are little-endian. The identity changes at each start. The last two fields of a label
//! may be zero. An index inside the first file has its length (8) before it.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Buf;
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
const LABEL_BYTES: usize = 48;
const IDENTITY_AT: u64 = 12;
const LENGTH_BYTES: u64 = 8;
const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// What the start of a file says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Label {
    Empty,
    /// Another program has written it at this Unix time in milliseconds, such as memcached.
    Foreign(Option<u64>),
    Own(OwnLabel),
}

/// The label of a file that Ringcache has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OwnLabel {
    pub identity: u128,
    pub number: u32,
    pub file_bytes: u64,
    /// A Unix time in milliseconds at which its last process was running.
    pub used_at: u64,
    /// Where the index is written, if the file ends with room for it.
    pub index_at: Option<u64>,
}

impl OwnLabel {
    /// The first block of the file.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut block = [&LABEL_MAGIC[..], &FORMAT.to_le_bytes()].concat();
        block.extend(self.identity.to_le_bytes());
        block.extend(self.number.to_le_bytes());
        block.extend([self.used_at, self.index_at.unwrap_or(0)].map(u64::to_le_bytes).concat());
        block.resize(FLASH_BLOCK_BYTES as usize, 0);
        block
    }
}

impl Label {
    /// Errors: the file must not be overwritten.
    pub(super) fn read(file: &File) -> Result<Self, FlashFileError> {
        let (mut bytes, metadata) = ([0; LABEL_BYTES], file.metadata()?);
        let (file_bytes, changed_at) = (metadata.len(), files::changed_at(&metadata));
        file.read_exact_at(&mut bytes[..file_bytes.min(LABEL_BYTES as u64) as usize], 0)?;
        match bytes.strip_prefix(LABEL_MAGIC) {
            _ if file_bytes == 0 => Ok(Self::Empty),
            Some(mut fields) => {
                let (format, identity, number) =
                    (fields.get_u32_le(), fields.get_u128_le(), fields.get_u32_le());
                let mut next = || fields.try_get_u64_le().ok().filter(|it| *it != 0);
                let own = OwnLabel {
                    identity,
                    number,
                    file_bytes,
                    used_at: next().or(changed_at).unwrap_or(0),
                    index_at: next(),
                };
                if format > FORMAT {
                    Err(FlashFileError::Format(format))
                } else {
                    Ok(Self::Own(own))
                }
            }
            _ if bytes.starts_with(COMMON_MAGIC) => Err(FlashFileError::OtherPurpose),
            _ => Ok(Self::Foreign(changed_at)),
        }
    }

    pub(super) fn own(self) -> Option<OwnLabel> {
        if let Self::Own(own) = self { Some(own) } else { None }
    }

    /// A Unix time in milliseconds at which a process has used the file.
    pub(super) fn used_at(self) -> Option<u64> {
        match self {
            Self::Empty => None,
            Self::Foreign(at) => at,
            Self::Own(own) => Some(own.used_at),
        }
    }
}

/// Makes sure that no index fits this file any more.
pub(super) fn invalidate(file: &File) -> io::Result<()> {
    file.write_all_at(&[0; size_of::<u128>()], IDENTITY_AT)?;
    file.sync_data()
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
    pub(super) fn encode(&self) -> Vec<u8> {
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
        let count = |bytes: &mut &[u8]| bytes.try_get_u32_le().ok().map(|it| it as usize);
        if bytes.split_off(..INDEX_MAGIC.len())? != INDEX_MAGIC
            || bytes.try_get_u32_le() != Ok(FORMAT)
        {
            return None;
        }
        let (identity, seed) = (bytes.try_get_u128_le().ok()?, bytes.try_get_u128_le().ok()?);
        let had_replication = bytes.try_get_u8().ok()? != 0;
        let clock_bytes = count(bytes)?;
        let clock = bytes.split_off(..clock_bytes)?.to_vec();
        let lengths = (0..count(bytes)?).map(|_| bytes.try_get_u64_le().ok());
        let file_bytes = lengths.collect::<Option<_>>()?;
        Some(Self { identity, seed: HashSeed(seed), had_replication, clock, file_bytes })
    }
}

/// An index that matches its checksum.
pub(super) struct SavedIndex {
    pub header: StopHeader,
    bytes: Box<dyn AsRef<[u8]> + Send>,
    index: Range<usize>,
}

impl SavedIndex {
    /// The bytes for the engine.
    pub fn index(&self) -> &[u8] {
        &(*self.bytes).as_ref()[self.index.clone()]
    }

    /// The index from the memory file of a crashed process, whose last `clock` this is.
    pub fn recovered((mut header, index): (&[u8], Vec<u8>), clock: Vec<u8>) -> Option<Self> {
        let header = StopHeader { clock, ..StopHeader::decode(&mut header)? };
        Some(Self { header, index: 0..index.len(), bytes: Box::new(index) })
    }

    fn beside(path: &Path) -> io::Result<Self> {
        let flags = libc::O_NONBLOCK | libc::O_NOFOLLOW;
        let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
        if !file.metadata()?.is_file() || file.metadata()?.uid() != sys::user_id() {
            return Err(io::Error::other("it is not a regular file of this user"));
        }
        let map = sys::map_file(&file)?;
        let all = 0..map.len();
        Self::decode(map, all).ok_or_else(|| io::Error::other("it is truncated or corrupted"))
    }

    fn inside(file: &File, at: u64) -> Option<Self> {
        let map = sys::map_file(file).ok()?;
        let length = map.get(at as usize..)?.try_get_u64_le().ok()?;
        let start = (at + LENGTH_BYTES) as usize;
        Self::decode(map, start..start.checked_add(length as usize)?)
    }

    fn decode(map: Mmap, all: Range<usize>) -> Option<Self> {
        let is_intact = |(body, crc): &(&[u8], &[u8; 4])| crc32c(body).to_le_bytes() == **crc;
        let (mut rest, _) = map.get(all.clone())?.split_last_chunk().filter(is_intact)?;
        let header = StopHeader::decode(&mut rest)?;
        let end = all.end - size_of::<u32>();
        Some(Self { header, index: end - rest.len()..end, bytes: Box::new(map) })
    }

    /// Whether the files are those of its stop, and the flags have these lengths for them.
    pub fn check(&self, labels: &[Label], file_bytes: &[u64]) -> Result<(), &'static str> {
        let mut saved_bytes = self.header.file_bytes.clone();
        if let (Some(first), Some(label)) = (saved_bytes.first_mut(), labels[0].own())
            && label.index_at == Some(*first)
        {
            *first = label.file_bytes;
        }
        let is_unchanged = |(number, (label, bytes)): (u32, (&Label, &u64))| {
            let found = label.own().map(|it| (it.identity, it.number, it.file_bytes));
            found == Some((self.header.identity, number, *bytes))
        };
        match saved_bytes == file_bytes {
            false => Err("the files or sizes of ext_path have changed"),
            true if (0..).zip(labels.iter().zip(file_bytes)).all(is_unchanged) => Ok(()),
            true => Err(USED_SINCE),
        }
    }
}

const USED_SINCE: &str = "a file was truncated, replaced or used since its index was saved";

fn index_path(first: &Path) -> PathBuf {
    files::with_suffix(first, ".meta")
}

/// Reads the index that belongs to the first file, which has this label. The error says why the
/// files' contents are lost. Returns `None` for a new file.
pub(super) fn read(first: &Path, file: &File, label: Label) -> Option<Result<SavedIndex, String>> {
    let (path, lost) = (index_path(first), |reason: &str| Some(Err(reason.to_owned())));
    let is_current = |saved: &SavedIndex| {
        label.own().is_some_and(|label| label.identity == saved.header.identity)
    };
    let saved = match label.own().and_then(|label| label.index_at) {
        Some(at) => {
            SavedIndex::inside(file, at).filter(is_current).ok_or(io::ErrorKind::NotFound.into())
        }
        None => SavedIndex::beside(&path),
    };
    match saved {
        _ if matches!(label, Label::Foreign(_)) => {
            lost("a file has the contents of another program, which are overwritten")
        }
        Ok(saved) if is_current(&saved) => Some(Ok(saved)),
        Ok(_) => lost(USED_SINCE),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            lost(&format!("cannot use {}: {error}", path.display()))
        }
        Err(_) if label == Label::Empty => None,
        Err(_) => {
            lost("the last process saved no index: that needs SIGUSR1, and -e if it replicates")
        }
    }
}

/// Deletes the index durably.
pub(super) fn remove(first: &Path) -> io::Result<()> {
    let path = index_path(first);
    files::remove(&files::with_suffix(&path, NEW_SUFFIX))?;
    if files::remove(&path)? { files::sync_directory(&path) } else { Ok(()) }
}

/// Writes to a range of a file, and computes the checksum of everything.
struct Checksummed<'f> {
    file: &'f File,
    room: Range<u64>,
    crc: u32,
}

impl Write for Checksummed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() as u64 > self.room.end - self.room.start {
            return Err(io::Error::other("the index exceeds its room at the end of the file"));
        }
        self.file.write_all_at(bytes, self.room.start)?;
        self.room.start += bytes.len() as u64;
        self.crc = crc32c_append(self.crc, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Where the stop writes the index.
pub(super) enum IndexPlace {
    /// `FILE.meta`, with the file that holds its space unless reserving has failed.
    Beside(Option<Replacement>),
    /// At this offset of the first file.
    Inside(u64),
}

impl IndexPlace {
    /// Reserves `bytes` next to the first file.
    pub(super) fn reserve(first: &Path, bytes: u64) -> io::Result<Self> {
        let mut new = Replacement::create(&index_path(first), NEW_SUFFIX, PRIVATE_MODE)?;
        match sys::reserve_space(new.file(), bytes) {
            Err(error) if error.kind() != io::ErrorKind::Unsupported => Err(error),
            _ => Ok(Self::Beside(Some(new))),
        }
    }

    /// Writes the index durably. `write_index` adds the engine's state.
    pub(super) fn write(
        &mut self,
        (first, file): (&Path, &File),
        header: &StopHeader,
        write_index: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let write = |file: &File, room: Range<u64>| {
            let (start, out) = (room.start, Checksummed { file, room, crc: 0 });
            let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
            out.write_all(&header.encode())?;
            write_index(&mut out)?;
            let mut out = out.into_inner().map_err(io::IntoInnerError::into_error)?;
            out.write_all(&out.crc.to_le_bytes())?;
            io::Result::Ok(out.room.start - start)
        };
        match self {
            Self::Beside(reserved) => {
                let create = || Replacement::create(&index_path(first), NEW_SUFFIX, PRIVATE_MODE);
                let mut new =
                    reserved.take().filter(Replacement::exists).map_or_else(create, Ok)?;
                let length = write(new.file(), 0..u64::MAX)?;
                new.file().set_len(length)?;
                new.commit()
            }
            Self::Inside(at) => {
                sys::use_page_cache(file.as_fd())?;
                let start = *at + LENGTH_BYTES;
                let length = write(file, start..file.metadata()?.len().max(start))?;
                file.write_all_at(&length.to_le_bytes(), *at)?;
                file.sync_data()
            }
        }
    }
}
