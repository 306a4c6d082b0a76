//! Spools on a real disk, with torn, damaged and removed files.

use ringcache_replication::site::SendMode;

use super::*;
use crate::change::{Action, Change, Condition, DELETED, FIRST_COPY};
use crate::site::entry::Entry;

fn append(spool: &Spool, entries: &[u8]) {
    spool.append(&mut [&new_block(), entries].concat(), 7).unwrap();
}

/// The entries of all blocks, with `?` for damage.
fn contents(spool: &Spool) -> String {
    let (mut reader, mut offset, mut text) = (spool.reader(), spool.released(), String::new());
    loop {
        (text, offset) = match spool.read(&mut reader, offset).unwrap() {
            SpoolRead::Block(block) => (text + str::from_utf8(&block.entries).unwrap(), block.end),
            SpoolRead::Damaged(next) => (text + "?", next),
            SpoolRead::End => return text,
        };
    }
}

/// A spool whose blocks `a` and `b` are synced and whose block `c` is not, after `change` has
/// edited one of its files. Also returns whether it reports a loss.
fn reopened(name: &str, change: impl FnOnce(&mut Vec<u8>)) -> (String, bool) {
    let folder = tempfile::tempdir().unwrap();
    let spool = Spool::open(folder.path()).unwrap();
    [b"a", b"b"].into_iter().for_each(|entries| append(&spool, entries));
    spool.sync().unwrap();
    append(&spool, b"c");
    let (path, losses) = (folder.path().join(name), spool.losses());
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    if bytes.is_empty() { fs::remove_file(&path) } else { fs::write(&path, bytes) }.unwrap();
    let spool = Spool::open(folder.path()).unwrap();
    append(&spool, b"d");
    (contents(&spool), spool.losses() != losses)
}

#[test]
fn every_loss_of_synced_blocks_is_reported() {
    let (log, block) = ("0000000000000000.log", HEADER_BYTES + 1);
    assert_eq!(reopened(log, |_| ()), ("abcd".into(), false));
    for at in 0..3 * block {
        let (flipped, cut) =
            (reopened(log, |it| it[at] ^= 0x10), reopened(log, |it| it.truncate(at)));
        let [flipped_text, cut_text] =
            [["?bcd", "?d"], ["a?cd", "a?d"], ["abd", "abd"]][at / block];
        assert_eq!(flipped, (flipped_text.into(), at < 2 * block), "flipped at {at}");
        assert_eq!(cut, (cut_text.into(), at < 2 * block), "cut at {at}");
    }
    assert_eq!(reopened("head", |it| it[20] ^= 1), ("abcd".into(), true));
    assert_eq!(reopened("head", Vec::clear), ("abcd".into(), true));
}

#[test]
fn released_files_are_removed() {
    let folder = tempfile::tempdir().unwrap();
    let (spool, files) =
        (Spool::open(folder.path()).unwrap(), || fs::read_dir(&folder).unwrap().count());
    append(&spool, b"a");
    spool.release(spool.end());
    append(&spool, b"b");
    spool.tidy(0).unwrap();
    append(&spool, b"c");
    assert_eq!((contents(&Spool::open(folder.path()).unwrap()), files()), ("bc".into(), 3));
    spool.release(spool.end());
    spool.tidy(0).unwrap();
    assert_eq!(files(), 1);
    append(&spool, b"d");
    assert_eq!(contents(&Spool::open(folder.path()).unwrap()), "d");
}

#[test]
fn a_newer_format_is_refused() {
    let (folder, format) = (tempfile::tempdir().unwrap(), 2_u64.to_le_bytes());
    let checksum = xxhash_rust::xxh3::xxh3_64(&format).to_le_bytes();
    fs::write(folder.path().join("head"), [format, checksum].concat()).unwrap();
    assert!(Spool::open(folder.path()).err().unwrap().to_string().contains("format 2"));
}

/// One change of each kind of entry.
fn changes() -> Vec<(Change, SendMode)> {
    let set = Action::Set { value: "v".into(), flags: 7, expires: 1060 };
    let kinds = [
        (set.clone(), None, SendMode::Values),
        (set, Some(FIRST_COPY), SendMode::Values),
        (Action::Delete, Some(DELETED), SendMode::Values),
        (Action::Delete, None, SendMode::Invalidations),
        (Action::Delete, Some(DELETED), SendMode::Deletes),
        (Action::Clear, None, SendMode::Deletes),
    ];
    let change = |action| Change::new("k", action, Condition::Version(130));
    kinds
        .map(|(action, cause, mode)| (Change { cause, visited: 12, ..change(action) }, mode))
        .into()
}

#[test]
fn the_spool_of_b9031d4c_opens_whole() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/b9031d4c/spool");
    for file in fs::read_dir(fixture).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    let spool = Spool::open(folder.path()).unwrap();
    let (mut reader, mut offset) = (spool.reader(), spool.released());
    for (change, mode) in changes() {
        let SpoolRead::Block(block) = spool.read(&mut reader, offset).unwrap() else {
            panic!("no block at {offset}")
        };
        assert_eq!(Entry::decode(&mut &block.entries[..]), Some(Entry::of(&change, mode)));
        offset = block.end;
    }
    assert_eq!((offset, spool.site()), (spool.end(), Some(2)));
}
