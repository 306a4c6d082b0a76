//! A stream and a file in memory get the same verdict.

use ringcache_engine::{
    Engine, EngineOptions, Expiry, KeyHash, Now, Op, RecordHead, Slot, SlotCursor, Store, Version,
    Write,
};

use crate::format::{BackupFileKind, BackupHeader};
use crate::survey::{CheckMode, Survey};
use crate::{BackupDecoder, BackupReader, BackupWriter, BlockSummary, FileFault, records};

const NOW: Now = Now::from_unix_millis(1_700_000_000_000);
const KEYS: u8 = 12;

/// A backup in several blocks.
fn backup(compresses: bool) -> Vec<u8> {
    let options = EngineOptions { memory_bytes: 64 << 20, shards: 1, ..EngineOptions::default() };
    let (_engine, mut shards) = Engine::open(&options, 1).unwrap();
    for key in (0..KEYS).map(|key| [b'a' + key]) {
        let op = Op::Store(Store::set(&[7; 90], 0, Expiry::NEVER));
        shards[0].apply(&Write { hash: KeyHash::of(&key), key: &key, op }, NOW);
    }
    let header = BackupHeader {
        kind: BackupFileKind::Whole,
        identity: 7,
        base: 0,
        history: 9,
        unix_millis: NOW.unix_millis,
        first: Slot(0),
        last: Slot(16_383),
        since: vec![Version::ZERO],
    };
    let mut writer = BackupWriter::new(Vec::new(), &header, compresses).unwrap();
    let (mut cursor, mut all) = (SlotCursor::all(), Vec::new());
    while !cursor.is_done() {
        cursor.read(&shards[0], NOW, usize::MAX, &mut all);
    }
    all.chunks(all.len() / 3).for_each(|block| writer.records(0, block).unwrap());
    writer.close(vec![Version::ZERO], NOW.unix_millis).unwrap().1
}

fn read(file: &[u8]) -> Result<u64, FileFault> {
    let (mut reader, mut count) = (BackupReader::open(file, 0)?, 0);
    while let Some(block) = reader.next_block()? {
        count += records(block).count() as u64;
    }
    Ok(count)
}

fn decode_in_chunks(file: &[u8]) -> Result<u64, FileFault> {
    let mut decoder = BackupDecoder::new(0);
    for chunk in file.chunks(7) {
        decoder.push(chunk);
        while decoder.next_block()?.is_some() {}
    }
    Ok(decoder.finish()?.records)
}

fn survey(file: &[u8]) -> Result<u64, FileFault> {
    let survey = Survey::of(file, CheckMode::Strict)?;
    let results = survey.blocks.iter().map(|block| {
        let checked =
            BlockSummary::check(&block.head, block.payload(file), |it| RecordHead::read(it));
        checked.map(|(summary, _)| summary)
    });
    let results = results.collect();
    Ok(survey.conclude(results)?.summary.totals.records)
}

#[test]
fn only_an_unchanged_file_is_accepted() {
    for whole in [backup(false), backup(true)] {
        let counts = |file: &[u8]| [read, decode_in_chunks, survey].map(|check| check(file).ok());
        assert_eq!(counts(&whole), [Some(KEYS.into()); 3]);
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1 << (at % 8);
            assert_eq!(counts(&changed), [None; 3], "byte {at} is changed");
            assert_eq!(counts(&whole[..at]), [None; 3], "{at} bytes are left");
        }
        let starts = Survey::of(&whole, CheckMode::Strict).unwrap().blocks;
        let [a, b, c] = [0, 1, 2].map(|block| starts[block].at);
        let swapped = [&whole[..a], &whole[b..c], &whole[a..b], &whole[c..]].concat();
        assert_eq!(counts(&swapped), [None; 3]);
        assert_eq!(counts(&[&whole[..], b"\0"].concat()), [None; 3]);
    }
}
