//! The voter file: two halves that are written alternately, so that one of them is always complete.
//!
//! ```text
//! version 1, for topologies of format 2:  | half, 132 KiB | half |
//! version 2, for formats 3 and 4:         | label, 4 KiB | half, 2,052 KiB | half |
//! ```
//!
//! The label is a small frame with only the version, and is never rewritten. It is where an older
//! program looks for its first half, so that program refuses the file. A large half in this place
//! would look like an interrupted write, and the program would overwrite it.

use super::{DecodeError, FRAME_HEADER_BYTES, Reader, Writer, open_frame};
use crate::format::{self, FormatRange};
use crate::ids::VoterId;
use crate::register::VoterState;
use crate::topology::limits::topology_bytes_max;

/// The largest sector of a disk.
const SECTOR_BYTES: usize = 4096;

/// Length of a new voter file. Fill it with zeros, so that later writes need no free space.
pub const VOTER_FILE_BYTES: usize = Layout::FIRST.file_bytes();
/// Length of the largest voter file that [`VoterFile::read`] accepts.
pub const VOTER_FILE_BYTES_MAX: usize = Layout::holding(FormatRange::KNOWN.newest).file_bytes();

/// The layout of a file for topologies up to this format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Layout(u16);

impl Layout {
    const FIRST: Self = Self(format::FIRST);

    /// Format 4 has the bytes of format 3, and so its layout.
    const fn holding(format: u16) -> Self {
        Self(if format < format::WIDE { format } else { format::WIDE })
    }

    /// The oldest layout that can hold a state.
    fn of(state: &VoterState) -> Self {
        let accepted = state.accepted.iter().map(|accepted| &accepted.topology);
        let formats = accepted.chain(&state.committed).map(|topology| topology.format);
        Self::holding(formats.fold(format::FIRST, u16::max))
    }

    /// The version in the file.
    const fn version(self) -> u16 {
        self.0 - 1
    }

    /// Two topologies, and a sector for the other fields.
    const fn half_bytes(self) -> usize {
        2 * topology_bytes_max(self.0) + SECTOR_BYTES
    }

    const fn label_bytes(self) -> usize {
        if self.0 == format::FIRST { 0 } else { SECTOR_BYTES }
    }

    const fn offset(self, half: usize) -> usize {
        self.label_bytes() + half * self.half_bytes()
    }

    const fn file_bytes(self) -> usize {
        self.offset(2)
    }

    fn frame(self) -> Writer {
        let mut out = Writer::frame(self.0);
        out.u16(self.version());
        out
    }
}

/// Tracks which half of a voter file is written next.
///
/// Execute the write from [`VoterFile::next_write`], make it durable, then call
/// [`VoterFile::confirm`]. After a failed or interrupted write, the file has either the last
/// confirmed state or the new one.
#[derive(Debug, PartialEq, Eq)]
pub struct VoterFile {
    layout: Layout,
    /// Number of the newest complete write.
    sequence: u64,
    /// The half that contains this write: 0 or 1.
    newest: usize,
    /// A replacement is not confirmed, so it is unknown which file has the name.
    is_replacing: bool,
}

/// A change of a voter file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoterFileWrite {
    /// Write the bytes at this offset, and call `fdatasync`.
    Half {
        /// Offset in the file.
        at: u64,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// Write these bytes to another file, sync it, rename it to the voter file, and sync the
    /// directory.
    Replace(Vec<u8>),
}

impl VoterFile {
    /// Reads the contents of a file, and returns the newest state in it. There is none in a file of
    /// zeros, or if its first write was interrupted.
    ///
    /// Errors: the file or a topology in it needs a format outside of `formats`; the file is
    /// truncated, or both halves are corrupted, which a crash cannot cause.
    pub fn read(
        file: &[u8],
        formats: FormatRange,
    ) -> Result<(Self, Option<VoterState>), DecodeError> {
        let labelled = open_frame(file, usize::MAX).and_then(|label| Reader::new(label).u16());
        let layout = labelled.map_or(Ok(Layout::FIRST), |version| layout_of(version, formats))?;
        let halves = [0, 1].map(|half| {
            read_half(file.get(layout.offset(half)..).unwrap_or_default(), layout, formats)
        });
        let is_of_other_version = |error: &&DecodeError| {
            matches!(error, DecodeError::Format(_) | DecodeError::VoterFile(_))
        };
        if let Some(error) =
            halves.iter().filter_map(|half| half.as_ref().err()).find(is_of_other_version)
        {
            return Err(*error);
        }
        let found = halves.iter().enumerate().filter_map(|(at, half)| match half {
            Ok(Some((sequence, state))) => Some((*sequence, at, state)),
            _ => None,
        });
        let found = found.max_by_key(|(sequence, ..)| *sequence);
        let version = Reader::new(file.get(FRAME_HEADER_BYTES..).unwrap_or_default()).u16();
        if let (None, Ok(version @ 1..)) = (found, version) {
            // A later version may have other frames.
            layout_of(version, formats)?;
        }
        if file.len() < layout.file_bytes() && file.iter().any(|byte| *byte != 0) {
            return Err(DecodeError::Size);
        }
        let open = |sequence, newest| Self { layout, sequence, newest, is_replacing: false };
        match (found, &halves) {
            (Some((sequence, at, state)), _) => Ok((open(sequence, at), Some(state.clone()))),
            // The first write goes to the first half. A larger file is never without a state.
            (None, [_, Ok(None)]) if file.len() <= VOTER_FILE_BYTES => Ok((open(0, 1), None)),
            (None, _) => Err(DecodeError::Checksum),
        }
    }

    /// The write that replaces the older half, or the whole file if the state needs another version
    /// of it. The version also falls: a proposal that would raise the format can be rejected.
    pub fn next_write(&mut self, state: &VoterState) -> VoterFileWrite {
        let layout = Layout::of(state);
        let mut out = layout.frame();
        out.u64(self.sequence + 1).u64(state.id.0);
        out.option(state.committed.as_ref(), |out, topology| _ = out.topology(topology));
        out.ballot(state.promised).accepted(state.accepted.as_ref());
        let bytes = out.into_frame();
        if layout == self.layout && !self.is_replacing {
            return VoterFileWrite::Half { at: layout.offset(1 - self.newest) as u64, bytes };
        }
        (self.layout, self.newest, self.is_replacing) = (layout, 1, true);
        let mut file = vec![0; layout.file_bytes()];
        if layout.label_bytes() > 0 {
            let label = layout.frame().into_frame();
            file[..label.len()].copy_from_slice(&label);
        }
        file[layout.offset(0)..][..bytes.len()].copy_from_slice(&bytes);
        VoterFileWrite::Replace(file)
    }

    /// Confirms that the last write is on disk.
    pub fn confirm(&mut self) {
        (self.sequence, self.newest) = (self.sequence + 1, 1 - self.newest);
        self.is_replacing = false;
    }
}

/// Errors: a program that reads `formats` does not know this version of the file.
fn layout_of(version: u16, formats: FormatRange) -> Result<Layout, DecodeError> {
    let readable = FormatRange {
        oldest: Layout::FIRST.version(),
        newest: Layout::holding(formats.newest).version(),
    };
    readable.check(version).map(|version| Layout(version + 1)).map_err(DecodeError::VoterFile)
}

/// Returns the number of the write and its state. `None`: nothing was written here.
fn read_half(
    half: &[u8],
    layout: Layout,
    formats: FormatRange,
) -> Result<Option<(u64, VoterState)>, DecodeError> {
    if half.iter().take(FRAME_HEADER_BYTES).all(|byte| *byte == 0) {
        return Ok(None);
    }
    read_state(open_frame(half, layout.half_bytes() - FRAME_HEADER_BYTES)?, formats).map(Some)
}

pub(super) fn read_state(
    payload: &[u8],
    formats: FormatRange,
) -> Result<(u64, VoterState), DecodeError> {
    let mut input = Reader { formats, ..Reader::new(payload) };
    layout_of(input.u16()?, formats)?;
    let sequence = input.u64()?;
    let state = VoterState {
        id: VoterId(input.u64()?),
        committed: input.option(Reader::topology)?,
        promised: input.ballot()?,
        accepted: input.accepted()?,
    };
    input.end().map(|()| (sequence, state))
}
