//! Decides whether two sites agree on a key, and sums up the results. No I/O.

use std::fmt::Write;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use ringcache_engine::Version;
use ringcache_replication::site::{SendMode, SiteRules};

use crate::change::{Action, Change, DELETED, Rejection};

/// Differing keys that are named.
const EXAMPLES_MAX: usize = 10;
const SUSPECT_WORDS: usize = 1 << 20;

/// The state of a key at the other site.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum KeyVerdict {
    Fine,
    /// One of the sites has changed it since the comparison began.
    Changing,
    /// It has a value that this site has replaced or deleted.
    Older,
    /// It has replaced the value of this site.
    Newer,
    /// It lacks a value that the pipeline sends.
    Missing,
}

/// Compares a record of this site with the version `there` at the site `other`.
pub(super) fn judge(
    here: &Change,
    there: Option<Version>,
    rules: SiteRules,
    other: u8,
) -> KeyVerdict {
    let (version, is_value) = (Version(here.version().unwrap_or(0)), here.action != Action::Delete);
    let is_sent = (version.node() == rules.site || rules.relays) && here.visited >> other & 1 == 0;
    // With `deletes`, the versions of other removals say nothing about the other site.
    let counts =
        is_value || rules.mode != SendMode::Deletes || is_sent && here.cause == Some(DELETED);
    match there {
        _ if !counts || there == Some(version) => KeyVerdict::Fine,
        Some(there) if there < version => KeyVerdict::Older,
        Some(_) if is_value => KeyVerdict::Newer,
        // A value of that site is not sent back, but it can have lost it.
        None if is_value
            && (is_sent || version.node() == other)
            && rules.mode == SendMode::Values =>
        {
            KeyVerdict::Missing
        }
        _ => KeyVerdict::Fine,
    }
}

/// The differences of the first pass, in a Bloom filter. A false positive shows a key that is
/// changing as different.
#[derive(Default)]
pub(super) struct Suspects {
    bits: Vec<u64>,
    is_second_pass: bool,
}

impl Suspects {
    /// Returns a difference only if both passes have found it.
    pub fn confirm(
        &mut self,
        here: &Change,
        there: Option<Version>,
        verdict: KeyVerdict,
    ) -> KeyVerdict {
        let outdated = match verdict {
            KeyVerdict::Fine | KeyVerdict::Changing => return verdict,
            KeyVerdict::Older => there.map(|version| version.0),
            KeyVerdict::Newer | KeyVerdict::Missing => here.version(),
        };
        let hash = xxh3_64_with_seed(&here.key, outdated.unwrap_or(0));
        self.bits.resize(SUSPECT_WORDS, 0);
        let (word, bits) = (
            &mut self.bits[hash as usize % SUSPECT_WORDS],
            1 << (hash >> 58) | 1 << (hash >> 52 & 63),
        );
        *word |= if self.is_second_pass { 0 } else { bits };
        if self.is_second_pass && *word & bits == bits { verdict } else { KeyVerdict::Changing }
    }

    /// Returns false if no further pass is needed.
    pub fn begin_second_pass(&mut self) -> bool {
        !self.bits.is_empty() && !std::mem::replace(&mut self.is_second_pass, true)
    }
}

#[derive(Default)]
pub(super) struct Findings {
    pub repairs: bool,
    /// The other site evicts records, so missing ones are normal.
    may_lack: bool,
    values: u64,
    changing: u64,
    older: u64,
    newer: u64,
    missing: u64,
    /// Missing values that a repair has not stored.
    pub left_out: u64,
    pub pruned: Option<u64>,
    examples: Vec<String>,
}

impl Findings {
    pub fn new(repairs: bool, may_lack: bool) -> Self {
        Self { repairs, may_lack, ..Self::default() }
    }

    pub fn count(&mut self, change: &Change, verdict: KeyVerdict) {
        self.values += u64::from(change.action != Action::Delete);
        let (counter, word) = match verdict {
            KeyVerdict::Fine => return,
            KeyVerdict::Changing => (&mut self.changing, None),
            KeyVerdict::Older => (&mut self.older, Some("older")),
            KeyVerdict::Newer => (&mut self.newer, Some("newer")),
            KeyVerdict::Missing => (&mut self.missing, (!self.may_lack).then_some("missing")),
        };
        *counter += 1;
        if let Some(word) = word.filter(|_| self.examples.len() < EXAMPLES_MAX) {
            self.examples.push(format!("{word}: {}", Rejection::key(&change.key, "").origin));
        }
    }

    /// Whether no difference remains that evictions do not explain.
    pub fn is_success(&self) -> bool {
        let (older, missing) =
            if self.repairs { (0, self.left_out) } else { (self.older, self.missing) };
        older + self.newer == 0 && (missing == 0 || self.may_lack)
    }

    pub fn describe(&self, name: &str, [own, other]: [u8; 2]) -> String {
        let Self { values, changing, older, newer, missing, left_out, repairs, .. } = *self;
        let mut text = format!(
            "{name}: site {own} has {values} values. At site {other}, {older} keys are older, \
             {newer} newer and {missing} missing; {changing} have changed meanwhile.\n"
        );
        self.examples.iter().for_each(|example| _ = writeln!(text, "  {example}"));
        let notes = [
            (
                missing > 0 && self.may_lack,
                format!("Site {other} evicts records, so missing keys are normal."),
            ),
            (
                older + missing > 0 && !repairs,
                "--repair corrects older and missing keys.".to_owned(),
            ),
            (
                older + missing > 0 && repairs,
                format!("Repaired {} keys.", older + missing - left_out),
            ),
            (
                left_out > 0,
                format!(
                    "{left_out} values were left out: site {other} has no room for them, was \
                     flushed, or may have lost newer ones: see `refill` in docs/sites.md."
                ),
            ),
            (
                self.pruned.is_some(),
                format!("Removed {} keys that site {own} lacks.", self.pruned.unwrap_or(0)),
            ),
            (
                newer > 0,
                format!("This site has old values: run `compare --repair` at site {other}."),
            ),
        ];
        notes
            .iter()
            .filter(|(applies, _)| *applies)
            .for_each(|(_, note)| _ = writeln!(text, "{note}"));
        text
    }
}
