//! Writes backups atomically: to a temporary file that is synced and then renamed.
//!
//! Even after a crash, the path therefore has either the earlier file or the complete new one. The
//! next backup to the same path removes temporary files of processes that were killed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use ringcache_engine::checksum::crc32c_append;
use ringcache_engine::{RecordHead, Version};
use ringcache_uring::driver::IoInterface;

use super::format::{
    BACKUP_LZ4_BYTES_MAX, BackupHeader, BackupTotals, BlockHead, BlockKind, Closing, Codec,
    HEAD_BYTES,
};
use super::output::BackupOutput;
use super::{Damage, FileFault};
use crate::files::Replacement;
use crate::limits::BACKUP_CODEC_SKIPS_MAX;

/// Mode of the file, which contains clients' data.
const MODE: u32 = 0o600;

/// A backup that is being written. Call [`BackupWriter::records`] and
/// [`BackupWriter::large_record`] for the contents, then [`BackupWriter::close`]. Dropping it
/// before that removes the temporary file.
pub struct BackupWriter {
    output: BackupOutput,
    header: BackupHeader,
    blocks: u32,
    totals: BackupTotals,
    compressor: Option<Compressor>,
}

/// Totals of a finished backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupSummary {
    /// Totals over all records.
    pub totals: BackupTotals,
    /// Size of the file in bytes.
    pub file_bytes: u64,
}

impl BackupWriter {
    /// Creates a temporary file for a backup at `path`. `compresses` enables LZ4 for blocks that it
    /// makes smaller.
    ///
    /// Errors: the file at `path` is not a backup; a system call failed.
    pub fn create(
        path: &Path,
        header: BackupHeader,
        compresses: bool,
        interface: IoInterface,
    ) -> Result<Self, FileFault> {
        let path = std::path::absolute(path)?;
        if !is_replaceable(&path)? {
            return Err(FileFault::WouldOverwrite);
        }
        remove_stale(&path)?;
        // In containers, servers that share a volume can have the same process ID.
        let mut file = Replacement::create(
            &path,
            &format!("{TEMPORARY_INFIX}{:016x}", header.identity),
            MODE,
        )?;
        // The lock shows other processes that this temporary file is in use.
        file.file().lock()?;
        let mut writer = Self {
            output: BackupOutput::new(file, interface),
            header,
            blocks: 0,
            totals: BackupTotals::default(),
            compressor: compresses.then(Compressor::default),
        };
        writer.output.write(&writer.header.encode())?;
        Ok(writer)
    }

    /// Returns the totals of the records written so far.
    pub fn totals(&self) -> BackupTotals {
        self.totals
    }

    /// Writes a block of complete records of `shard`. `records` must not be empty.
    ///
    /// Errors: a record does not match its checksum, which means that memory was corrupted; a
    /// system call failed.
    pub fn records(&mut self, shard: u16, records: &[u8]) -> Result<(), FileFault> {
        let before = self.totals.records;
        let mut rest = records;
        while !rest.is_empty() {
            let head = RecordHead::verify(rest).map_err(|error| match RecordHead::read(rest) {
                Ok(head) => FileFault::Memory { key: head.key.into() },
                Err(_) => Damage::Record(error).at(self.output.bytes()),
            })?;
            self.totals.count_head(&head);
            rest = &rest[head.total..];
        }
        let count = (self.totals.records - before) as u32;
        let mut compressor = self.compressor.take();
        let stored = compressor
            .as_mut()
            .filter(|_| records.len() <= BACKUP_LZ4_BYTES_MAX as usize)
            .and_then(|compressor| compressor.compress(records));
        let codec = if stored.is_some() { Codec::Lz4 } else { Codec::None };
        let result = self.block(
            BlockKind::Records,
            codec,
            shard,
            count,
            &[stored.unwrap_or(records)],
            records.len(),
        );
        self.compressor = compressor;
        result
    }

    /// Writes a large record of `shard` as its own block. `parts` are everything before the value,
    /// the value, and the padding after it.
    pub fn large_record(&mut self, shard: u16, parts: &[&[u8]]) -> Result<(), FileFault> {
        let head = parts[0];
        let word = |at: usize| {
            head.get(at..at + 4).and_then(|word| word.try_into().ok()).map(u32::from_le_bytes)
        };
        let version = head.get(..8).and_then(|word| word.try_into().ok()).map(u64::from_le_bytes);
        let (version, crc) = version.zip(word(20)).expect("a record has a whole header");
        let bytes = parts.iter().map(|part| part.len()).sum::<usize>();
        self.totals.count(Version(version), crc, bytes);
        self.block(BlockKind::Records, Codec::None, shard, 1, parts, bytes)
    }

    /// Writes the closing block, syncs the file and renames it to its final path.
    pub fn close(
        mut self,
        positions: Vec<Version>,
        unix_millis: u64,
    ) -> Result<BackupSummary, FileFault> {
        let payload = Closing { totals: self.totals, unix_millis, positions }.encode();
        self.block(BlockKind::Closing, Codec::None, 0, 0, &[&payload], payload.len())?;
        let file_bytes = self.output.bytes();
        self.output.commit()?;
        Ok(BackupSummary { totals: self.totals, file_bytes })
    }

    fn block(
        &mut self,
        kind: BlockKind,
        codec: Codec,
        shard: u16,
        records: u32,
        payload: &[&[u8]],
        raw_bytes: usize,
    ) -> Result<(), FileFault> {
        let stored_bytes = payload.iter().map(|part| part.len()).sum::<usize>();
        let too_large = |_| FileFault::Io(io::Error::from(io::ErrorKind::FileTooLarge));
        let head = BlockHead {
            kind,
            codec,
            shard,
            identity: self.header.identity,
            number: self.blocks,
            records,
            stored_bytes: u32::try_from(stored_bytes).map_err(too_large)?,
            raw_bytes: u32::try_from(raw_bytes).map_err(too_large)?,
            payload_crc: payload.iter().fold(0, |crc, part| crc32c_append(crc, part)),
        };
        self.output.write(&head.encode())?;
        payload.iter().try_for_each(|part| self.output.write(part))?;
        self.blocks += 1;
        Ok(())
    }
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

/// Compresses blocks adaptively: after each block that did not become smaller, it skips about twice
/// as many blocks as before.
#[derive(Default)]
struct Compressor {
    out: Vec<u8>,
    skips: u32,
    skips_left: u32,
}

impl Compressor {
    /// Returns the compressed bytes if that saves at least an eighth.
    fn compress(&mut self, raw: &[u8]) -> Option<&[u8]> {
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }
        self.out.resize(lz4_flex::block::get_maximum_output_size(raw.len()), 0);
        let bytes = lz4_flex::block::compress_into(raw, &mut self.out)
            .expect("the buffer has the maximum size");
        let is_worthwhile = bytes < raw.len() - raw.len() / 8;
        self.skips =
            if is_worthwhile { 0 } else { (2 * self.skips + 1).min(BACKUP_CODEC_SKIPS_MAX) };
        self.skips_left = self.skips;
        is_worthwhile.then_some(&self.out[..bytes])
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use ringcache_engine::{Slot, Version};

    use super::{BackupHeader, BackupWriter, IoInterface};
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
            BackupWriter::create(&path, header, false, IoInterface::Uring)
                .expect("the directory is writable")
        };
        let (finished, unfinished) = (writer(1), writer(2));
        let summary = finished.close(vec![Version::ZERO], 1).expect("the directory is writable");
        assert_eq!(fs::metadata(&path).expect("it was renamed").len(), summary.file_bytes);
        drop(unfinished);
        assert_eq!(fs::read_dir(&directory).expect("readable").count(), 1, "nothing else is left");
        fs::remove_dir_all(&directory).expect("it was created above");
    }
}
