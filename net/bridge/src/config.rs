//! Parses and validates the TOML configuration file, and expands environment variables in it.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringcache_replication::credential_text::to_utf8;
use serde::Deserialize;
use toml::Value;

use crate::endpoints::{SourceConfig, TargetConfig};
use crate::error::{ErrorContext, Result};
use crate::files::ImportConfig;
use crate::gap::{GapKind, OnGap};
use crate::pipeline::PipelineContext;
use crate::variables::expand;

const TIMEOUT_SECONDS: u32 = 30;
const RETRY_SECONDS: u32 = 3600;
/// Settings of a source or target that may change without affecting a checkpoint.
const NOT_IN_FINGERPRINT: [&str; 9] = [
    "max_row_mib",
    "keys",
    "user",
    "password",
    "tls",
    "parallel",
    "compacted",
    "spool_max",
    "repeat_after",
];

/// The whole configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The folder of the checkpoints.
    #[serde(default)]
    pub(crate) state: PathBuf,
    /// The `HOST:PORT` on which metrics are served.
    pub(crate) http: Option<String>,
    #[serde(default, rename = "pipeline")]
    pub(crate) pipelines: BTreeMap<String, PipelineConfig>,
}

/// One `[pipeline.NAME]` table. Times are in seconds.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PipelineConfig {
    pub(crate) from: SourceConfig,
    pub(crate) to: TargetConfig,
    #[serde(default)]
    pub(crate) on_error: ErrorPolicy,
    timeout: Option<NonZeroU32>,
    retry_for: Option<u32>,
    /// A hash of `from` and `to` as they are written in the file.
    #[serde(skip)]
    pub(crate) fingerprint: u64,
}

/// The `on_error` setting: how to handle bad input, and a pipeline that cannot continue.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ErrorPolicy {
    /// Exits without committing the input.
    #[default]
    Stop,
    /// Logs the error, and continues with the other inputs or pipelines.
    Skip,
}

impl Config {
    /// Errors: the file cannot be read, is invalid, or names an unset environment variable.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let file = std::fs::read(path).or_stop(path.display())?;
        let file = to_utf8(&file);
        let text = str::from_utf8(&file).map_err(|error| {
            let line = line_number(&file, error.valid_up_to());
            format!("line {line} is not valid UTF-8: save the file as UTF-8")
        });
        let text = text.or_stop(path.display())?;
        let mut config = Self::parse(text).or_stop(path.display())?;
        if config.state.as_os_str().is_empty() {
            config.state = path.with_extension("state");
        }
        for (name, pipeline) in &mut config.pipelines {
            if let SourceConfig::Kafka(kafka) = &mut pipeline.from {
                (kafka.state, kafka.writes_to_cache) =
                    (config.state.clone(), pipeline.to.cache().is_some());
            }
            if let SourceConfig::Rabbitmq(rabbit) = &mut pipeline.from {
                rabbit.state.clone_from(&config.state);
            }
            if let TargetConfig::Site(site) = &mut pipeline.to {
                site.folder = config.state.join(format!("{name}.spool"));
            }
            if let TargetConfig::Cache(cache) = &mut pipeline.to {
                let journal = config.state.join(format!("{name}.keys"));
                cache.workload = pipeline.from.workload(cache, journal);
                cache.workload.accepts_losses = pipeline.on_error == ErrorPolicy::Skip;
            }
        }
        Ok(config)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let written: Value = toml::from_str(text).map_err(|error| {
            // The error's own text quotes the line, which may contain a password.
            let line = line_number(text.as_bytes(), error.span().map_or(0, |span| span.start));
            format!("line {line}: {}", error.message())
        })?;
        let mut expanded = written.clone();
        expand_strings(&mut expanded)?;
        let pipelines = expanded.get_mut("pipeline").and_then(Value::as_table_mut);
        for (name, pipeline) in pipelines.into_iter().flatten() {
            ["from", "to"].into_iter().try_for_each(|end| nest_by_type(name, pipeline, end))?;
        }
        let mut config: Self =
            expanded.try_into().map_err(|error| error.to_string().trim().replace('\n', " "))?;
        if config.pipelines.is_empty() {
            return Err("no pipeline: add [pipeline.NAME.from] and [pipeline.NAME.to]".into());
        }
        for (name, pipeline) in &mut config.pipelines {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
            if name.is_empty() || !name.bytes().all(is_plain) {
                return Err(format!("pipeline {name:?}: use only letters, digits, _ and -"));
            }
            pipeline.adapt_to_site().map_err(|error| format!("pipeline {name}: {error}"))?;
            pipeline.fingerprint =
                fingerprint(written.get("pipeline").and_then(|all| all.get(name)));
        }
        Ok(config)
    }
}

impl PipelineConfig {
    /// Errors: the source does not fit a site as the target, or only fits one.
    fn adapt_to_site(&mut self) -> Result<(), String> {
        match (&mut self.from, &mut self.to) {
            (SourceConfig::Cache(from), TargetConfig::Site(site)) if !from.is_finite() => {
                from.keep_target_after_gaps();
                site.flushes = from.on_gap() == OnGap::Flush;
                site.validate()
            }
            (_, TargetConfig::Site(_)) => {
                Err("a site needs `from` of type \"cache\", with follow = true".into())
            }
            (from, _) if from.on_gap(GapKind::MissedChanges) == OnGap::Flush => {
                Err("on_gap = \"flush\" needs `to` of type \"site\": use \"copy\"".into())
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn context(&self, name: &str, dry_run: bool) -> PipelineContext {
        let seconds = self.timeout.map_or(TIMEOUT_SECONDS, NonZeroU32::get);
        let timeout = Duration::from_secs(seconds.into());
        PipelineContext { name: name.to_owned(), dry_run, timeout, progress: Default::default() }
    }

    /// How long failures may last before the pipeline stops.
    pub(crate) fn retry_for(&self) -> Duration {
        Duration::from_secs(self.retry_for.unwrap_or(RETRY_SECONDS).into())
    }
}

/// Turns `{ type = "T", ... }` into `{ T = { ... } }`. With a tag inside the table, serde's errors
/// would not name the setting.
fn nest_by_type(name: &str, pipeline: &mut Value, end: &str) -> Result<(), String> {
    let Some(settings) = pipeline.get_mut(end) else { return Ok(()) };
    let Some(Value::String(kind)) = settings.as_table_mut().and_then(|it| it.remove("type")) else {
        return Err(format!("`pipeline.{name}.{end}` needs a `type`, such as \"cache\""));
    };
    *settings = Value::Table([(kind, settings.clone())].into_iter().collect());
    Ok(())
}

fn line_number(file: &[u8], offset: usize) -> usize {
    file.iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}

fn fingerprint(pipeline: Option<&Value>) -> u64 {
    let ends = ["from", "to"].into_iter().filter_map(|end| pipeline?.get(end)?.as_table());
    let settings = ends.flatten().filter(|(name, _)| !ImportConfig::is_remedy(name));
    let settings: Vec<_> =
        settings.filter(|(name, _)| !NOT_IN_FINGERPRINT.contains(&name.as_str())).collect();
    xxhash_rust::xxh3::xxh3_64(&serde_json::to_vec(&settings).unwrap_or_default())
}

fn expand_strings(value: &mut Value) -> Result<(), String> {
    match value {
        Value::String(text) => expand(text).map(|expanded| *text = expanded),
        Value::Array(values) => values.iter_mut().try_for_each(expand_strings),
        Value::Table(table) => table.iter_mut().try_for_each(|(_, value)| expand_strings(value)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[pipeline.p]\nfrom = { type = 'file', path = 'a.jsonl' }\n\
        to = { type = 'cache', servers = ['a:1'], user = 'u', password = 'secret' }";

    #[test]
    fn mistakes_are_named() {
        for (right, wrong) in [("servers", "sever"), ("cache", "cash"), ("p]", "\"../p\"]")] {
            let error = Config::parse(&FILE.replace(right, wrong)).err().unwrap();
            assert!(error.contains(wrong.trim_end_matches(']')), "{error}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_type_names_its_setting() {
        let error = Config::parse(&FILE.replace("path", "flags = '1500', path")).err().unwrap();
        assert!(error.contains("expected u32") && error.contains("from.flags"), "{error}");
    }

    #[test]
    fn a_file_may_have_a_byte_order_mark_and_be_in_utf16() {
        let text = format!("\u{feff}{}", FILE.replace('\n', "\r\n"));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &utf16, &utf16[2..], &big_endian] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            assert!(Config::read(file.path()).unwrap().pipelines.contains_key("p"));
        }
    }

    #[test]
    fn another_encoding_is_named_with_its_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [FILE.as_bytes(), b"\n# Ren\xe9"].concat()).unwrap();
        let error = Config::read(file.path()).err().unwrap().to_string();
        assert!(error.ends_with("line 4 is not valid UTF-8: save the file as UTF-8"), "{error}");
    }

    #[test]
    fn a_syntax_error_shows_no_password() {
        let error = Config::parse(&FILE.replace("secret'", "secret")).err().unwrap();
        assert!(error.starts_with("line 3: ") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn a_new_password_keeps_the_checkpoint_valid() {
        let of = |text: &str| Config::parse(text).unwrap().pipelines["p"].fingerprint;
        assert_eq!(of(FILE), of(&FILE.replace("secret", "other")));
        assert_ne!(of(FILE), of(&FILE.replace("a.jsonl", "b.jsonl")));
    }
}
