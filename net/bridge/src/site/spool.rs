//! The files in which changes wait for another site. Different threads append blocks, read them,
//! sync them and remove old files. None of them locks the state while it waits for the disk.

mod format;
mod reader;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ringcache_uring::sys;

pub(super) use self::format::Block;
use self::format::{HEAD_BYTES, HEADER_BYTES, Head};
pub(super) use self::reader::SpoolReader;
use self::reader::{Segment, segment_path};

/// The length at which the next file begins.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Full files that may stay open until the next [`Spool::sync`].
const UNSYNCED_MAX: usize = 4;
/// The space that stays free for the checkpoint.
const DISK_RESERVE_BYTES: u64 = 256 << 10;

pub(super) struct Spool {
    folder: PathBuf,
    /// Locked while it is written, so that no older head replaces a newer one.
    head_file: Mutex<File>,
    /// Used only to ask for the free space of the disk.
    directory: File,
    /// Locked during a sync, so that a second one waits for the files of the first.
    sync_has_failed: Mutex<bool>,
    state: Mutex<SpoolState>,
}

struct SpoolState {
    head: Head,
    /// The offset at which each file begins.
    segments: BTreeSet<u64>,
    end: u64,
    /// The file that takes the next block, and its offset.
    active: Option<(u64, Arc<File>)>,
    is_appending: bool,
    /// The files with new blocks and their offsets, and whether one of them is new itself.
    unsynced: Vec<(u64, Arc<File>)>,
    has_new_file: bool,
    /// Damage before this offset has been counted.
    damaged_until: u64,
}

/// The result of [`Spool::read`].
#[derive(Debug, PartialEq)]
pub(super) enum SpoolRead {
    Block(Block),
    /// The blocks up to this offset are lost.
    Damaged(u64),
    End,
}

/// A buffer for [`Spool::append`], to which entries are added.
pub(super) fn new_block() -> Vec<u8> {
    vec![0; HEADER_BYTES]
}

fn private_file() -> fs::OpenOptions {
    let mut options = File::options();
    options.read(true).write(true).create(true).mode(0o600);
    options
}

impl SpoolState {
    fn segment_at(&self, offset: u64) -> Segment {
        let start = self.segments.range(..=offset).next_back().copied().unwrap_or(offset);
        Segment {
            start,
            end: self.segments.range(offset + 1..).next().copied().unwrap_or(self.end),
        }
    }
}

impl Spool {
    /// Opens or creates a spool. Of the blocks that no checkpoint relies on, it keeps those before
    /// the first incomplete one. The caller must keep other processes away.
    pub fn open(folder: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let (head_file, mut bytes) = (private_file().open(folder.join("head"))?, Vec::new());
        (&head_file).take(16 * HEAD_BYTES as u64).read_to_end(&mut bytes)?;
        let newer =
            |format| io::Error::other(format!("it has format {format}: upgrade the bridge"));
        let saved = Head::decode(&bytes).map_err(newer)?;
        let mut segments = BTreeSet::new();
        for file in fs::read_dir(folder)? {
            let name = file?.file_name();
            let start = name.to_str().and_then(|name| name.strip_suffix(".log"));
            segments.extend(start.and_then(|start| u64::from_str_radix(start, 16).ok()));
        }
        let head = saved.unwrap_or_else(|| Head {
            id: RandomState::new().hash_one(()),
            released: segments.first().copied().unwrap_or(0),
            synced: segments.last().copied().unwrap_or(0),
            ..Head::default()
        });
        let (unsynced, has_new_file) = (Vec::new(), true);
        let mut state = SpoolState {
            head,
            segments,
            end: 0,
            active: None,
            is_appending: false,
            unsynced,
            has_new_file,
            damaged_until: 0,
        };
        Self::recover(folder, &mut state)?;
        head_file.set_len(HEAD_BYTES as u64)?;
        let (head_file, directory) = (Mutex::new(head_file), File::open(folder)?);
        let spool = Self {
            folder: folder.to_owned(),
            head_file,
            directory,
            sync_has_failed: Mutex::new(false),
            state: Mutex::new(state),
        };
        spool.sync()?;
        spool.write_head(true)?;
        File::open(folder.join(".."))?.sync_all()?;
        Ok(spool)
    }

    /// Finds the end, and removes the files after it.
    fn recover(folder: &Path, state: &mut SpoolState) -> io::Result<()> {
        let (mut reader, mut end) =
            (SpoolReader::new(folder), state.head.synced.max(state.head.released));
        if let Some(last) = state.segments.last() {
            state.end = last + fs::metadata(segment_path(folder, *last))?.len();
        }
        let first = state.segment_at(end).start;
        while let Some(block) = reader.block(state.segment_at(end), end)? {
            end = block.end;
        }
        state.end = end;
        state
            .segments
            .split_off(&end)
            .iter()
            .try_for_each(|it| fs::remove_file(segment_path(folder, *it)))?;
        state
            .segments
            .range(first..)
            .try_for_each(|it| File::open(segment_path(folder, *it))?.sync_data())
    }

    fn state(&self) -> MutexGuard<'_, SpoolState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn end(&self) -> u64 {
        self.state().end
    }

    /// The offset of the oldest block that is kept.
    pub fn released(&self) -> u64 {
        self.state().head.released
    }

    /// Numbers that change when blocks are lost.
    pub fn losses(&self) -> [u64; 2] {
        let Head { id, damages, .. } = self.state().head;
        [id, damages]
    }

    /// The number of the sending site, once it is known.
    pub fn site(&self) -> Option<u8> {
        Some(self.state().head.site).filter(|site| *site != 0)
    }

    pub fn set_site(&self, site: u8) {
        self.state().head.site = site;
    }

    /// The flushes in the blocks that begin before this offset must not be sent again.
    pub fn flushed(&self) -> u64 {
        self.state().head.flushed
    }

    pub fn set_flushed(&self, offset: u64) {
        if std::mem::replace(&mut self.state().head.flushed, offset) != offset {
            // If this fails, the next write of the head saves the offset.
            let _ = self.write_head(false);
        }
    }

    /// Whether the disk can take `bytes` more.
    pub fn has_space(&self, bytes: u64) -> bool {
        let free = sys::free_bytes(self.directory.as_fd()).ok().flatten();
        free.is_none_or(|free| free >= bytes + DISK_RESERVE_BYTES)
    }

    /// Appends a buffer of [`new_block`]. After an error, the spool is unchanged.
    pub fn append(&self, block: &mut [u8], unix_millis: u64) -> io::Result<()> {
        let written = self.write_block(block, unix_millis);
        let mut state = self.state();
        state.is_appending = false;
        let (start, file) = written?;
        state.has_new_file |= state.segments.insert(start);
        state.end += block.len() as u64;
        if state.unsynced.last().is_none_or(|(_, last)| !Arc::ptr_eq(last, &file)) {
            state.unsynced.push((start, Arc::clone(&file)));
        }
        state.active = Some((start, file));
        let is_due = state.unsynced.len() > UNSYNCED_MAX;
        drop(state);
        if is_due { self.sync() } else { Ok(()) }
    }

    /// Writes after the end, and returns the file with its offset.
    fn write_block(&self, block: &mut [u8], unix_millis: u64) -> io::Result<(u64, Arc<File>)> {
        let (end, active) = {
            let mut state = self.state();
            state.is_appending = true;
            (state.end, state.active.take().filter(|(start, _)| state.end - start < SEGMENT_BYTES))
        };
        let (start, file) = match active {
            Some(active) => active,
            None => (end, Arc::new(self.create_segment(end)?)),
        };
        format::seal(block, end, unix_millis);
        file.write_all_at(block, end - start)?;
        Ok((start, file))
    }

    /// Also creates the folder and its head again if they have been removed.
    fn create_segment(&self, start: u64) -> io::Result<File> {
        let mut head_file = self.head_file.lock().unwrap_or_else(PoisonError::into_inner);
        if head_file.metadata()?.nlink() == 0 {
            if !self.folder.exists() {
                DirBuilder::new().mode(0o700).create(&self.folder)?;
            }
            *head_file = private_file().open(self.folder.join("head"))?;
        }
        private_file().truncate(true).open(segment_path(&self.folder, start))
    }

    /// Makes the blocks durable that have been appended so far. After an error it always fails,
    /// because the kernel reports lost writes only once.
    pub fn sync(&self) -> io::Result<()> {
        let mut has_failed = self.sync_has_failed.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut *has_failed, true) {
            return Err(io::Error::other("an earlier write has failed"));
        }
        let (files, has_new_file, end) = {
            let mut state = self.state();
            (
                std::mem::take(&mut state.unsynced),
                std::mem::take(&mut state.has_new_file),
                state.end,
            )
        };
        files.iter().try_for_each(|(_, file)| file.sync_data())?;
        if has_new_file {
            match File::open(&self.folder) {
                // The loss is reported when the blocks are read.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                folder => folder?.sync_all()?,
            }
        }
        *has_failed = false;
        let mut state = self.state();
        let has_grown = std::mem::replace(&mut state.head.synced, end) != end;
        drop(state);
        // An older head only makes the next start check more blocks.
        if has_grown { self.write_head(false).map(drop) } else { Ok(()) }
    }

    fn write_head(&self, is_durable: bool) -> io::Result<Head> {
        let file = self.head_file.lock().unwrap_or_else(PoisonError::into_inner);
        let head = self.state().head;
        file.write_all_at(&head.encode(), 0)?;
        let durable = is_durable.then(|| file.try_clone()).transpose()?;
        drop(file);
        durable.map_or(Ok(()), |file| file.sync_data()).map(|()| head)
    }

    pub fn reader(&self) -> SpoolReader {
        SpoolReader::new(&self.folder)
    }

    /// Reads the block at `offset`, and counts damage.
    pub fn read(&self, reader: &mut SpoolReader, offset: u64) -> io::Result<SpoolRead> {
        let segment = self.state().segment_at(offset);
        if offset >= segment.end {
            return Ok(SpoolRead::End);
        }
        if let Some(block) = reader.block(segment, offset)? {
            return Ok(SpoolRead::Block(block));
        }
        let (next, mut state) = (reader.find_block(segment, offset)?, self.state());
        // The file may have been removed, so the next block begins another one.
        state.active.take_if(|(start, _)| *start == segment.start);
        // Released blocks may be gone, and need not be sent again.
        if next > state.damaged_until.max(state.head.released) {
            (state.damaged_until, state.head.damages) = (next, state.head.damages + 1);
        }
        Ok(SpoolRead::Damaged(next))
    }

    /// The Unix time in milliseconds at which the block at `offset` was appended, if there is one.
    pub fn appended_at(&self, offset: u64) -> Option<u64> {
        let segment = self.state().segment_at(offset);
        (offset < segment.end).then_some(())?;
        Some(self.reader().header(segment, offset).ok()??.unix_millis)
    }

    /// Says that the blocks before `offset` are no longer needed.
    pub fn release(&self, offset: u64) {
        let head = &mut self.state().head;
        head.released = head.released.max(offset);
    }

    /// Saves what is released, and removes the files that have nothing else. `saved` is the result
    /// of the last call.
    pub fn tidy(&self, saved: u64) -> io::Result<u64> {
        let (released, unneeded) = {
            let mut state = self.state();
            let released = state.head.released;
            // A file is freed only as a whole, so the next block begins another one.
            state.active.take_if(|(start, _)| *start < released);
            let is_empty = released == state.end && !state.is_appending;
            let kept = if is_empty { released } else { state.segment_at(released).start };
            (released, Vec::from_iter(state.segments.range(..kept).copied()))
        };
        if released != saved || !unneeded.is_empty() {
            self.write_head(!unneeded.is_empty())?;
        }
        for start in unneeded {
            match fs::remove_file(segment_path(&self.folder, start)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            let mut state = self.state();
            state.segments.remove(&start);
            // The disk frees a file only when it is closed.
            let closed = Vec::from_iter(state.unsynced.extract_if(.., |(at, _)| *at == start));
            drop((state, closed));
        }
        Ok(released)
    }
}

#[cfg(test)]
mod tests;
