//! Programs of different versions: each reads a range of formats. Messages, voter files and the
//! store's value pass through the shipped encoding on their way to such a program.

use ringcache_cluster::{
    DecodeError, Envelope, FormatRange, StoreReply, Topology, VOTER_FILE_BYTES, VoterFile,
    VoterFileWrite, VoterState,
};

use crate::random::Random;

/// The program of a machine, with its voter file.
pub struct Program {
    pub formats: FormatRange,
    /// `--cluster-format`.
    pub format_limit: Option<u16>,
    /// Messages, files and values of the store that it could not read.
    pub refusals: usize,
    pub file: Vec<u8>,
    halves: Option<VoterFile>,
}

impl Program {
    pub fn new(formats: FormatRange) -> Self {
        Self { formats, format_limit: None, refusals: 0, file: vec![], halves: None }
    }

    /// The formats that its node accepts for the cluster.
    pub fn accepted(&self) -> FormatRange {
        FormatRange { newest: self.format_limit.unwrap_or(self.formats.newest), ..self.formats }
    }

    /// Returns the state in the voter file. `None`: the program refuses to start.
    pub fn open_file(&mut self, is_new: bool) -> Option<Option<VoterState>> {
        if is_new {
            self.file = vec![0; VOTER_FILE_BYTES];
        }
        let (halves, state) = self.unless_refused(VoterFile::read(&self.file, self.formats))?;
        self.halves = Some(halves);
        Some(state)
    }

    /// Completes a write. With `crash`, any part of it reaches the disk; a rename is atomic.
    pub fn write_file(&mut self, state: &VoterState, crash: Option<&mut Random>) {
        let halves = self.halves.as_mut().expect("the program has opened its file");
        match halves.next_write(state) {
            VoterFileWrite::Half { at, bytes } => {
                let length = crash.map_or(bytes.len(), |random| random.index(2 * bytes.len()));
                let written = &bytes[..length.min(bytes.len())];
                self.file[at as usize..][..written.len()].copy_from_slice(written);
            }
            VoterFileWrite::Replace(bytes) => {
                if crash.is_none_or(|random| random.percent(50)) {
                    self.file = bytes;
                }
            }
        }
        halves.confirm();
    }

    pub fn can_read(&mut self, envelope: &Envelope) -> bool {
        let read = self.unless_refused(Envelope::decode(&envelope.encode(), self.formats));
        read.inspect(|read| assert!(read == envelope, "the encoding has lost something")).is_some()
    }

    /// A value that cannot be read is like no answer.
    pub fn read_store(&mut self, mut reply: StoreReply) -> StoreReply {
        if let Some(stored) = reply.content.as_ref().and_then(|content| content.topology.clone()) {
            match self.unless_refused(Topology::decode(&stored.encode(), self.formats)) {
                Some(read) => assert!(read == *stored, "the store has lost something"),
                None => reply.content = None,
            }
        }
        reply
    }

    fn unless_refused<T>(&mut self, read: Result<T, DecodeError>) -> Option<T> {
        match read {
            Ok(value) => return Some(value),
            Err(DecodeError::Format(_) | DecodeError::VoterFile(_)) => self.refusals += 1,
            Err(error) => panic!("{error}"),
        }
        None
    }
}
