//! Finds the keys that only the other site has. Both sets are divided by hash among temporary
//! files, so that memory holds only a part of them.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::cache::{read_key, write_key};
use crate::change::BATCH_CHANGES_MAX;

const PARTS: usize = 128;

/// For each part: the hashes of this site's keys, and the other site's keys.
pub(super) struct KeySets(Vec<[BufWriter<File>; 2]>);

fn reopen(file: BufWriter<File>) -> io::Result<BufReader<File>> {
    let mut file = file.into_inner()?;
    file.rewind().map(|()| BufReader::new(file))
}

impl KeySets {
    pub fn new() -> io::Result<Self> {
        let file = || tempfile::tempfile().map(BufWriter::new);
        (0..PARTS).map(|_| Ok([file()?, file()?])).collect::<io::Result<_>>().map(Self)
    }

    pub fn add_own(&mut self, key: &[u8]) -> io::Result<()> {
        let hash = xxh3_64(key);
        self.0[hash as usize % PARTS][0].write_all(&hash.to_le_bytes())
    }

    pub fn add_other(&mut self, key: &[u8]) -> io::Result<()> {
        write_key(&mut self.0[xxh3_64(key) as usize % PARTS][1], key)
    }

    /// The other site's keys that were not added as this site's, in pages.
    pub fn only_other(mut self) -> impl Iterator<Item = io::Result<Vec<Bytes>>> {
        let mut part: Option<(Vec<[u8; 8]>, BufReader<File>)> = None;
        let mut next_page = move || {
            let mut page = Vec::new();
            while page.len() < BATCH_CHANGES_MAX {
                let Some((own, others)) = &mut part else {
                    let Some([own, others]) = self.0.pop() else { break };
                    let mut bytes = Vec::new();
                    reopen(own)?.read_to_end(&mut bytes)?;
                    let mut own = bytes.as_chunks().0.to_vec();
                    own.sort_unstable();
                    part = Some((own, reopen(others)?));
                    continue;
                };
                match read_key(others)? {
                    Some(key) if own.binary_search(&xxh3_64(&key).to_le_bytes()).is_ok() => {}
                    Some(key) => page.push(key.into()),
                    None => part = None,
                }
            }
            Ok(Some(page).filter(|page| !page.is_empty()))
        };
        std::iter::from_fn(move || next_page().transpose())
    }
}
