//! Passes the entries of an imported file to the pipeline.

use bytes::Bytes;

use super::settings::ImportConfig;
use super::shown;
use crate::cache::MARKER_PREFIX;
use crate::change::{Action, Change, unix_time};
use crate::error::Result;
use crate::prefetch::PartSink;

/// Where an entry is in its file.
#[derive(Clone, Copy, Default)]
pub(super) struct Place {
    /// For checkpoints. Numbers start at 1 and must increase.
    pub(super) number: u64,
    /// For messages.
    pub(super) line: u64,
}

impl Place {
    /// The place of an entry in a format that has one per line.
    pub(super) fn line(line: u64) -> Self {
        Self { number: line, line }
    }
}

/// Receives the entries of one file, and filters them by prefix.
pub(super) struct FileSink<'a> {
    sink: &'a mut PartSink,
    pipeline: &'a str,
    file: &'a str,
    config: &'a ImportConfig,
    has_entries: bool,
    has_decimal_key: bool,
    started_at: u64,
    /// The line of the first record that had expired, and the number of such records.
    expired: Option<(u64, u64)>,
}

impl<'a> FileSink<'a> {
    pub(super) fn new(
        sink: &'a mut PartSink,
        pipeline: &'a str,
        file: &'a str,
        config: &'a ImportConfig,
    ) -> Self {
        let (has_entries, started_at) = (sink.offset > 0, unix_time().as_secs());
        Self {
            sink,
            pipeline,
            file,
            config,
            has_entries,
            has_decimal_key: false,
            started_at,
            expired: None,
        }
    }

    /// Decodes an entry, unless it precedes the checkpoint, and adds it if its key is selected.
    pub(super) async fn add(
        &mut self,
        place: Place,
        decode: impl FnOnce() -> Result<Change, String>,
    ) -> Result<()> {
        if self.is_done(place.number) {
            return Ok(());
        }
        self.has_entries = true;
        let mut entry = decode();
        if let Ok(change) = &mut entry {
            if !self.selects(&change.key) {
                return self.add_selected_clears(change).await;
            }
            self.note_expiry(change, place.line);
            self.note_decimal_key(&change.key, place.line);
            if !self.config.prefixes.is_empty() {
                detach(change);
            }
        }
        self.sink.offset = place.number;
        self.sink.add(entry, || format!("{}:{}", self.file, place.line)).await
    }

    /// If `change` clears a shorter prefix, adds a clear for each selected prefix that it covers.
    async fn add_selected_clears(&mut self, change: &Change) -> Result<()> {
        for prefix in &self.config.prefixes {
            if change.action == Action::Clear && prefix.as_bytes().starts_with(&change.key) {
                let clear = Change { key: prefix.clone().into(), ..change.clone() };
                self.sink.add(Ok(clear), String::new).await?;
            }
        }
        Ok(())
    }

    fn note_expiry(&mut self, change: &Change, line: u64) {
        if let Action::Set { expires: expires @ 1.., .. } = change.action
            && u64::from(expires) < self.started_at
        {
            self.expired.get_or_insert((line, 0)).1 += 1;
        }
    }

    fn note_decimal_key(&mut self, key: &[u8], line: u64) {
        if self.config.key.is_some() && !self.has_decimal_key && has_reformatted_integer(key) {
            self.has_decimal_key = true;
            let key = shown(&String::from_utf8_lossy(key));
            let advice = "if it should have an integer, save the column as text";
            self.warn(line, &format!("the key `{key}` is stored as written: {advice}"));
        }
    }

    /// Whether entry `number` was already delivered.
    pub(super) fn is_done(&self, number: u64) -> bool {
        number <= self.sink.offset
    }

    pub(super) fn selects(&self, key: &[u8]) -> bool {
        let prefixes = &self.config.prefixes;
        let matches = |prefix: &String| key.starts_with(prefix.as_bytes());
        !key.starts_with(MARKER_PREFIX) && (prefixes.is_empty() || prefixes.iter().any(matches))
    }

    pub(super) fn warn(&self, line: u64, message: &str) {
        tracing::warn!("{}: {}:{line}: {message}", self.pipeline, self.file);
    }

    /// Reports what the counters of the pipeline do not show.
    pub(super) fn finish(self) {
        if !self.has_entries {
            tracing::warn!("{}: {} has no records", self.pipeline, self.file);
        }
        if let Some((line, count)) = self.expired.filter(|_| !self.config.allow_expired) {
            let message = format!(
                "`expires` is a Unix time, and this one is in the past. A cache does not store \
                 expired records, of which the file has {count} (allow_expired = true accepts them)"
            );
            self.warn(line, &message);
        }
    }
}

/// Whether `key` has a number such as `12.0` or `1.2E+11`, as spreadsheets write identifiers.
fn has_reformatted_integer(key: &[u8]) -> bool {
    let is_reformatted =
        |word: &str| word.parse::<f64>().is_ok() && (word.ends_with(".0") || word.contains("E+"));
    let is_separator = |character: char| !character.is_alphanumeric() && !".+".contains(character);
    memchr::memchr2(b'.', b'+', key).is_some()
        && str::from_utf8(key).is_ok_and(|key| key.split(is_separator).any(is_reformatted))
}

/// Copies a change, so that it does not keep the memory that it shares with unselected ones.
fn detach(change: &mut Change) {
    change.key = Bytes::copy_from_slice(&change.key);
    if let Action::Set { value, .. } = &mut change.action {
        *value = Bytes::copy_from_slice(value);
    }
}
