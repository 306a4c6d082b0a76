//! The JSON files of a backup, and the rule for when its parts are complete. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringcache_engine::limits::SLOTS;
use ringcache_monitor::admin::PartOrigin;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, ErrorContext, Result};

pub(crate) const MANIFEST: &str = "manifest.json";
pub(crate) const UNFINISHED: &str = "unfinished.json";
/// The format that this code writes, and the newest that it reads.
pub(crate) const FORMAT: u32 = 1;
pub(crate) const PIECES_MAX: u32 = 4096;

/// The first and the last slot of a range.
pub(crate) type SlotRange = (u16, u16);

/// What is decided before the first part is taken, and is the same for all parts.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct BackupPlan {
    pub format: u32,
    /// A random name for this backup.
    pub id: String,
    pub started_unix_seconds: u64,
    /// The ID of the cluster; `None` for a single node.
    pub cluster: Option<String>,
    /// A fingerprint of the hash seed, on which slots and pieces depend.
    pub seed: String,
    /// The settings of the cluster, for an operator who rebuilds it.
    #[serde(default)]
    pub settings: serde_json::Value,
    /// For each group, the IDs of the processes that had its records at the start.
    #[serde(default)]
    pub holders: Vec<Vec<String>>,
    /// The number of pieces into which the index of each node is divided.
    pub pieces: u32,
    /// The epoch of the cluster's topology at the start.
    pub epoch: Option<u64>,
    /// The version up to which records were flushed at the start.
    pub flushed: Option<u64>,
}

/// What had happened to the cache between the start of a backup and the end of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Incident {
    Loss,
    Flush,
    /// All nodes are new. That can hide a flush, because moves do not copy the flushed version.
    Replacement,
}

impl BackupPlan {
    /// The incident before a part from `origin`. `holders` are the present ones.
    pub fn incident(&self, origin: &PartOrigin, holders: &[Vec<String>]) -> Option<Incident> {
        let has_lost = match origin.last_loss.zip(self.epoch) {
            Some((last_loss, start)) => last_loss > start,
            None => self.has_lost_a_group(holders),
        };
        let is_flushed = origin.flushed.zip(self.flushed).is_some_and(|(now, start)| now > start);
        let remains = |node| self.holders.iter().flatten().any(|first| first == node);
        let is_replaced = origin.cluster.is_some() && !holders.iter().flatten().any(remains);
        [
            (has_lost, Incident::Loss),
            (is_flushed, Incident::Flush),
            (is_replaced, Incident::Replacement),
        ]
        .into_iter()
        .find_map(|(has_happened, incident)| has_happened.then_some(incident))
    }

    /// Whether all processes of any group have gone since the start. That includes drains.
    fn has_lost_a_group(&self, holders: &[Vec<String>]) -> bool {
        let remains = |node| holders.iter().any(|group| group.contains(node));
        self.holders.iter().any(|group| !group.iter().any(remains))
    }
}

/// The description of one backup file, which has some slots of one piece.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct PartEntry {
    pub file: String,
    pub piece: u32,
    pub slots: Vec<SlotRange>,
    pub file_bytes: u64,
    /// The ID of its plan. In a store without conditional writes, two runs can have different ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incident: Option<Incident>,
    #[serde(flatten)]
    pub contents: PartContents,
}

/// What the header and the closing block of a file say. Together with the file's own checksums,
/// this identifies its contents.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct PartContents {
    pub identity: String,
    pub records: u64,
    pub digest: String,
}

/// The list of the parts of a complete backup.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct Manifest {
    #[serde(flatten)]
    pub plan: BackupPlan,
    pub finished_unix_seconds: u64,
    /// Whether parts were taken after the cluster had lost records.
    #[serde(default)]
    pub has_lost_a_group: bool,
    pub parts: Vec<PartEntry>,
}

/// Parts that do not overlap, by piece.
pub(crate) struct Coverage {
    pieces: u32,
    parts: BTreeMap<u32, Vec<PartEntry>>,
}

impl Coverage {
    pub fn new(pieces: u32) -> Self {
        Self { pieces, parts: BTreeMap::new() }
    }

    /// Returns a coverage of the same pieces without any part.
    pub fn emptied(&self) -> Self {
        Self::new(self.pieces)
    }

    /// Adds a part. Returns false instead if it is invalid, or overlaps an earlier one.
    pub fn add(&mut self, part: PartEntry) -> bool {
        let is_range = |&(first, last): &SlotRange| first <= last && usize::from(last) < SLOTS;
        let is_new = part.piece < self.pieces
            && part.slots.iter().all(is_range)
            && is_part_file(&part.file)
            && self.missing(part.piece, &part.slots) == part.slots;
        if is_new {
            self.parts.entry(part.piece).or_default().push(part);
        }
        is_new
    }

    /// Returns those of the slots `among` that no part of the piece has, as ordered ranges.
    pub fn missing(&self, piece: u32, among: &[SlotRange]) -> Vec<SlotRange> {
        let mut is_missing = vec![false; SLOTS];
        let mut fill = |&(first, last): &SlotRange, value| {
            is_missing.get_mut(first.into()..=last.into()).unwrap_or_default().fill(value);
        };
        among.iter().for_each(|range| fill(range, true));
        let parts = self.parts.get(&piece).into_iter().flatten();
        parts.flat_map(|part| &part.slots).for_each(|range| fill(range, false));
        let (mut ranges, mut first) = (Vec::new(), 0);
        for run in is_missing.chunk_by(PartialEq::eq) {
            let next = first + run.len() as u16;
            ranges.extend(run[0].then_some((first, next - 1)));
            first = next;
        }
        ranges
    }

    /// The pieces that lack any slot.
    pub fn open_pieces(&self) -> impl Iterator<Item = u32> {
        let slots = |piece| {
            let ranges = self.parts.get(&piece).into_iter().flatten().flat_map(|part| &part.slots);
            ranges.map(|(first, last)| usize::from(last - first) + 1).sum::<usize>()
        };
        (0..self.pieces).filter(move |piece| slots(*piece) < SLOTS)
    }

    pub fn parts(&self) -> impl Iterator<Item = &PartEntry> {
        self.parts.values().flatten()
    }
}

impl Manifest {
    /// The reason why the backup is incomplete, if there is one.
    pub fn flaw(&self) -> Option<&'static str> {
        let first = self.parts.iter().filter_map(|part| part.incident).min();
        Some(match self.has_lost_a_group.then_some(Incident::Loss).or(first)? {
            Incident::Loss => "all nodes of a group ended during this backup, so it lacks records",
            Incident::Flush => {
                "the cache was flushed during this backup, so it has flushed records"
            }
            Incident::Replacement => {
                "all nodes were replaced during this backup, which can hide a flush"
            }
        })
    }

    pub fn records(&self) -> u64 {
        self.parts.iter().map(|part| part.contents.records).sum()
    }

    pub fn file_bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.file_bytes).sum()
    }

    /// Errors: a part is missing, or has another size. `size_of` finds the size of a file.
    pub fn check_files(&self, size_of: impl Fn(&str) -> Option<u64>) -> Result<()> {
        let fault = |PartEntry { file, file_bytes, .. }: &PartEntry| match size_of(file) {
            None => Some(format!("{file} is missing")),
            Some(found) => (found != *file_bytes)
                .then(|| format!("{file} has {found} bytes instead of {file_bytes}")),
        };
        let mut faults = self.parts.iter().filter_map(fault);
        match (faults.next(), faults.count()) {
            (None, _) => Ok(()),
            (Some(fault), 0) => Err(Error::fatal(fault)),
            (Some(fault), others) => Err(Error::fatal(format!(
                "{fault}, and {others} more parts are missing or have the wrong size"
            ))),
        }
    }

    /// Errors: the text is no manifest of a known format, or its parts do not cover each slot of
    /// each piece once.
    pub fn decode(text: &[u8]) -> Result<Self> {
        let manifest: Self = decode_versioned(MANIFEST, text)?;
        let mut coverage = Coverage::new(manifest.plan.pieces);
        let damaged = |reason| Err(Error::fatal(format!("{MANIFEST} is damaged: {reason}")));
        if let Some(part) = manifest.parts.iter().find(|&part| !coverage.add(part.clone())) {
            return damaged(format!("{:?} is invalid, or overlaps another part", part.file));
        }
        match coverage.open_pieces().next() {
            Some(piece) => damaged(format!("its parts do not cover all slots of piece {piece}")),
            None => Ok(manifest),
        }
    }
}

/// Parses a file that has the fields of a [`BackupPlan`].
pub(crate) fn decode_versioned<T: DeserializeOwned>(name: &str, text: &[u8]) -> Result<T> {
    #[derive(Deserialize)]
    struct Start {
        format: u32,
        #[serde(default)]
        pieces: u32,
    }
    // Editors on Windows add a byte order mark.
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
    let what = format!("{name} is damaged, or does not belong to a backup");
    match serde_json::from_slice(text).or_stop(&what)? {
        Start { format, .. } if format > FORMAT => Err(Error::fatal(format!(
            "{name} is written in format {format}; this version reads up to {FORMAT}"
        ))),
        Start { pieces: 1..=PIECES_MAX, .. } => serde_json::from_slice(text).or_stop(what),
        _ => Err(Error::fatal(what)),
    }
}

pub(crate) fn encode(document: &impl Serialize) -> Bytes {
    let mut text = serde_json::to_vec_pretty(document).expect("all keys are strings");
    text.push(b'\n');
    text.into()
}

/// Whether the bridge could have chosen this name. It never leads out of the backup's folder.
pub(crate) fn is_part_file(name: &str) -> bool {
    let middle = name.strip_prefix("part-").and_then(|rest| rest.strip_suffix(".backup"));
    middle.is_some_and(|middle| middle.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(piece: u32, slots: &[SlotRange]) -> PartEntry {
        let contents = PartContents { identity: "1".into(), records: 0, digest: "0".into() };
        let file = format!("part-{piece}.backup");
        PartEntry {
            file,
            piece,
            slots: slots.to_vec(),
            file_bytes: 0,
            plan: None,
            incident: None,
            contents,
        }
    }

    #[test]
    fn parts_must_cover_each_slot_of_each_piece_once() {
        let mut coverage = Coverage::new(2);
        assert!(coverage.add(part(0, &[(0, 9), (20, 16_383)])));
        assert_eq!(coverage.missing(0, &[(5, 12), (15, 30)]), [(10, 12), (15, 19)]);
        for slots in [&[(9, 19)][..], &[(10, 12), (12, 19)], &[(19, 10)], &[(10, 16_384)]] {
            assert!(!coverage.add(part(0, slots)), "{slots:?}");
        }
        assert!(!coverage.add(part(2, &[(0, 0)])));
        assert!(
            !coverage.add(PartEntry { file: "part-/../a.backup".into(), ..part(1, &[(0, 0)]) })
        );
        assert!(coverage.add(part(0, &[(10, 19)])) && coverage.add(part(1, &[(1, 16_383)])));
        assert_eq!(Vec::from_iter(coverage.open_pieces()), [1]);
        assert!(coverage.add(part(1, &[(0, 0)])));
        assert_eq!(coverage.open_pieces().count(), 0);
    }
}
