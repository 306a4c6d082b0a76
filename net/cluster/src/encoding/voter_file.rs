//! The voter file: two halves that are written alternately, so that one of them is always complete.

use super::{DecodeError, FRAME_HEADER_BYTES, Reader, Writer, open_frame};
use crate::ids::VoterId;
use crate::register::VoterState;
use crate::topology::limits::TOPOLOGY_BYTES_MAX;

/// Version of this format.
const VERSION: u16 = 1;
/// Largest payload: two topologies, and a few numbers.
const STATE_BYTES_MAX: usize = 2 * TOPOLOGY_BYTES_MAX + 256;
/// Bytes of each half: a multiple of the largest sector.
const HALF_BYTES: usize = 132 * 1024;
const _: () = assert!(FRAME_HEADER_BYTES + STATE_BYTES_MAX <= HALF_BYTES);

/// Length of a voter file. Fill a new file with zeros, so that later writes need no free space.
pub const VOTER_FILE_BYTES: usize = 2 * HALF_BYTES;

/// Tracks which half of a voter file is written next.
///
/// Write the bytes from [`VoterFile::next_write`], call `fdatasync`, then [`VoterFile::confirm`].
/// After a failed or interrupted write, the file still has the last confirmed state.
#[derive(Debug, PartialEq, Eq)]
pub struct VoterFile {
    /// Number of the newest complete write.
    sequence: u64,
    /// The half that contains this write: 0 or 1.
    newest: usize,
}

/// Bytes to write to a voter file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterFileWrite {
    /// Offset in the file.
    pub at: u64,
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl VoterFile {
    /// Reads the contents of a file, and returns the newest state in it. There is none in an empty
    /// file, or if its first write was interrupted.
    ///
    /// Errors: a newer version of Ringcache has written the file; or both halves are corrupted,
    /// which a crash cannot cause.
    pub fn read(file: &[u8]) -> Result<(Self, Option<VoterState>), DecodeError> {
        let half = |at: usize| read_half(file.get(at * HALF_BYTES..).unwrap_or_default());
        let halves = [half(0), half(1)];
        if let Some(newer) =
            halves.iter().find_map(|half| half.as_ref().err().filter(|e| is_newer(e)))
        {
            return Err(*newer);
        }
        let found = halves.iter().enumerate().filter_map(|(at, half)| match half {
            Ok(Some((sequence, state))) => {
                Some((Self { sequence: *sequence, newest: at }, state.clone()))
            }
            _ => None,
        });
        match (found.max_by_key(|(file, _)| file.sequence), &halves) {
            (Some((file, state)), _) => Ok((file, Some(state))),
            // The first write goes to the first half.
            (None, [_, Ok(None)]) => Ok((Self { sequence: 0, newest: 1 }, None)),
            (None, _) => Err(DecodeError::Checksum),
        }
    }

    /// The write that replaces the older half.
    pub fn next_write(&self, state: &VoterState) -> VoterFileWrite {
        let mut out = Writer::frame();
        out.u16(VERSION).u64(self.sequence + 1).u64(state.id.0);
        out.option(state.committed.as_ref(), |out, topology| _ = out.topology(topology));
        out.ballot(state.promised).accepted(state.accepted.as_ref());
        VoterFileWrite { at: ((1 - self.newest) * HALF_BYTES) as u64, bytes: out.into_frame() }
    }

    /// Confirms that the last write is on disk.
    pub fn confirm(&mut self) {
        (self.sequence, self.newest) = (self.sequence + 1, 1 - self.newest);
    }
}

fn is_newer(error: &DecodeError) -> bool {
    matches!(error, DecodeError::Format(_))
}

/// Returns the number of the write and its state. `None`: nothing was written here.
fn read_half(half: &[u8]) -> Result<Option<(u64, VoterState)>, DecodeError> {
    if half.iter().take(FRAME_HEADER_BYTES).all(|byte| *byte == 0) {
        return Ok(None);
    }
    read_state(open_frame(half, STATE_BYTES_MAX)?).map(Some)
}

pub(super) fn read_state(payload: &[u8]) -> Result<(u64, VoterState), DecodeError> {
    let mut input = Reader(payload);
    input.version(VERSION)?;
    let sequence = input.u64()?;
    let state = VoterState {
        id: VoterId(input.u64()?),
        committed: input.option(Reader::topology)?,
        promised: input.ballot()?,
        accepted: input.accepted()?,
    };
    input.end().map(|()| (sequence, state))
}
