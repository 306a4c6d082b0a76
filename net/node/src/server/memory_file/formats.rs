//! Tells the files of a newer or unknown format, which must be preserved, from damaged ones, over
//! which a node starts empty.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use memchr::memmem;
use ringcache_engine::Engine;

use super::run_note::RunNote;
use super::{METADATA_SUFFIX, MemoryFileError, SavedStop, open_metadata, saved_claim};
use crate::files::{self, with_suffix};

/// Enough of the metadata file to contain the start of the engine's part.
const HEAD_BYTES: u64 = 1 << 20;
/// Enough of the memory file to contain its version.
const LABEL_BYTES: u64 = 64;
const ENGINE_MAGIC: &[u8] = b"RINGBOOK";
/// The first line of memcached's metadata. A node that replaces memcached reuses its files.
const MEMCACHED_MAGIC: &[u8] = b"Tmain\n";

/// Checks the formats of the memory file at `path`, which is open as `file`, and of its metadata.
/// Changes nothing.
pub(super) fn check(path: &Path, file: &File) -> Result<(), MemoryFileError> {
    let mut label = vec![0; file.metadata()?.len().min(LABEL_BYTES) as usize];
    file.read_exact_at(&mut label, 0)?;
    // The start reports unreadable metadata when it loads the records.
    let head = read_head(&with_suffix(path, METADATA_SUFFIX))
        .unwrap_or_else(|_| RunNote::read(file).unwrap_or_default().stop);
    Engine::check_formats(&label, engine_part(&head))
        .map_err(|reason| MemoryFileError::Format { reason, file: path.to_owned() })
}

/// Whether the file has contents that no cache has written, as after a typing error in its path.
/// memcached's files have no label, but a length of whole MiB.
pub(super) fn is_unrelated(path: &Path, file: &File) -> bool {
    let length = file.metadata().map_or(0, |it| it.len());
    let mut label = vec![0; length.min(LABEL_BYTES) as usize];
    !length.is_multiple_of(1 << 20)
        && file.read_exact_at(&mut label, 0).is_ok()
        && !label.starts_with(&files::LABEL[..label.len().min(files::LABEL.len())])
        && label.iter().any(|byte| *byte != 0)
        && RunNote::read(file).is_none()
        && !with_suffix(path, METADATA_SUFFIX).exists()
}

/// Whether a stop or a crash has left metadata for the memory file at `path`.
pub(super) fn has_saved_records(path: &Path, file: &File) -> bool {
    RunNote::read(file).is_some_and(|note| note.check(file) == Ok(true))
        || read_head(&with_suffix(path, METADATA_SUFFIX))
            .is_ok_and(|head| memmem::find(&head, ENGINE_MAGIC).is_some())
}

fn read_head(path: &Path) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    open_metadata(path)?.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns the bytes that identify the format of a metadata file, or `None` if the file is known to
/// describe no records.
fn engine_part(head: &[u8]) -> Option<&[u8]> {
    if head.starts_with(MEMCACHED_MAGIC) {
        return None;
    }
    // What precedes the engine's part may be damaged, or have another layout in a newer release.
    if let Some(at) = memmem::find(head, ENGINE_MAGIC) {
        return Some(saved_claim::split(&head[at..]).1);
    }
    Some(SavedStop::read(head).engine)
}

#[cfg(test)]
mod tests {

    use ringcache_worker::clock::Clock;

    use super::*;
    use crate::server::saved_state;

    fn is_refused(head: &[u8]) -> bool {
        Engine::check_formats(&[], engine_part(head)).is_err()
    }

    #[test]
    fn damaged_metadata_is_not_taken_for_another_format() {
        let (clock, state) = (Clock::new(None).save(), saved_state::to_bytes(Default::default()));
        let head = [&clock[..], &state, b"RINGBOOK\x04\0\0\0\x01\0\0\0"].concat();
        for length in (clock.len()..=head.len()).chain([0]) {
            assert!(!is_refused(&head[..length]), "{length} bytes");
        }
        for at in 0..clock.len() + state.len() {
            let mut damaged = head.clone();
            damaged[at] ^= 1;
            assert!(!is_refused(&damaged), "byte {at}");
        }
        assert!(is_refused(&[&clock[..], &state, b"RINGLIST\x04\0\0\0\x01\0\0\0"].concat()));
    }
}
