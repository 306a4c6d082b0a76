//! The checkpoint file, in which a pipeline saves the position to resume from.
//!
//! It is a JSON object. Format 1 has no field `format`; every later format must have it.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::error::{ErrorContext, Result};

/// The format that this release reads and writes.
const FORMAT: u64 = 1;

/// The positions of the source and the target after the same batch.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Checkpoint {
    /// The fingerprint of the configuration that the positions belong to.
    pub(crate) fingerprint: u64,
    pub(crate) source: Option<Value>,
    /// The position of a file, or the mark of a target's watch.
    pub(crate) target: Option<Value>,
}

impl Checkpoint {
    /// Errors: the bytes have a newer or unknown format.
    fn decode(bytes: &[u8]) -> Result<Self, String> {
        let unknown =
            |error| format!("unknown format ({error}); this version reads format {FORMAT}");
        let mut fields: Map<String, Value> = serde_json::from_slice(bytes).map_err(unknown)?;
        match fields.remove("format") {
            Some(format) if format != FORMAT => {
                Err(format!("it has format {format}, but this version reads format {FORMAT}"))
            }
            _ => serde_json::from_value(fields.into()).map_err(unknown),
        }
    }
}

/// A pipeline's checkpoint file, locked against other processes.
pub(crate) struct CheckpointFile {
    path: PathBuf,
    _lock: File,
    /// The newest checkpoint that has not been written.
    staged: Mutex<Option<Checkpoint>>,
    /// Locked during a write, so that no older checkpoint replaces a newer one.
    writing: Mutex<()>,
}

impl CheckpointFile {
    /// Creates `folder` if needed, and locks the pipeline's file until the result is dropped.
    ///
    /// Errors: `folder` is not writable, or another process runs the pipeline.
    pub(crate) fn lock(folder: &Path, pipeline: &str) -> Result<Self> {
        let path = folder.join(format!("{pipeline}.json"));
        let lock = fs::create_dir_all(folder)
            .and_then(|()| File::create(path.with_extension("lock")))
            .or_stop(format!("cannot write to {} (set another `state`)", folder.display()))?;
        lock.try_lock()
            .or_stop(format_args!("another bridge runs this pipeline in {}", folder.display()))?;
        Ok(Self { path, _lock: lock, staged: Mutex::default(), writing: Mutex::default() })
    }

    /// Returns `None` if no checkpoint was saved.
    pub(crate) fn load(&self) -> Result<Option<Checkpoint>> {
        Self::read(&self.path)
    }

    /// Like [`Self::load`], without a lock and without creating anything.
    pub(crate) fn peek(folder: &Path, pipeline: &str) -> Result<Option<Checkpoint>> {
        Self::read(&folder.join(format!("{pipeline}.json")))
    }

    fn read(path: &Path) -> Result<Option<Checkpoint>> {
        let context = format!("cannot read {} (--restart discards it)", path.display());
        match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => Checkpoint::decode(&bytes.or_stop(&context)?).map(Some).or_stop(&context),
        }
    }

    /// Sets what the next [`Self::save`] writes.
    pub(crate) fn stage(&self, checkpoint: Checkpoint) {
        *self.staged.lock().unwrap_or_else(PoisonError::into_inner) = Some(checkpoint);
    }

    /// Replaces the file atomically. Cost: one disk flush, or two if it `is_binding`: the peers
    /// rely on it, so that an older checkpoint would not merely repeat changes.
    pub(crate) fn save(&self, is_binding: bool) -> Result<()> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let staged = self.staged.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(checkpoint) = staged else { return Ok(()) };
        let temporary = self.path.with_extension("new");
        let replace = || -> io::Result<()> {
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec(&checkpoint)?)?;
            file.sync_data()?;
            fs::rename(&temporary, &self.path)?;
            if is_binding {
                File::open(self.path.with_file_name("."))?.sync_all()?;
            }
            Ok(())
        };
        replace().or_stop(format_args!("cannot write {}", self.path.display()))
    }

    pub(crate) fn remove(&self) -> Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.or_stop(format_args!("cannot remove {}", self.path.display())),
        }
    }
}
