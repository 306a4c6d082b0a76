//! `ringctl get`, `set` and `delete`.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStringExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use ringcache_monitor::admin::{AdminRequest, Deletion, StoredValue};
use ringcache_monitor::key_text::{escape, printable, readable};
use serde::Deserialize;

use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::keys;
use crate::printer::Printer;

/// No node takes a value of this length.
const INPUT_BYTES_MAX: u64 = (1 << 30) + 1;

/// A command that reads or changes records.
#[derive(Subcommand)]
pub enum RecordCommand {
    /// Print the value of a key, unchanged except on a terminal; exit code 6 if it has none
    Get {
        /// The key; \xNN is any byte
        #[arg(value_parser = keys::parser())]
        key: String,
    },
    /// Store a value
    Set {
        /// The key; \xNN is any byte
        #[arg(value_parser = keys::parser())]
        key: String,
        /// The value; by default the standard input
        #[arg(allow_negative_numbers = true)]
        value: Option<OsString>,
        /// The TTL; 0 never expires
        #[arg(long, default_value_t = 0, value_name = "SECONDS")]
        ttl: u32,
        /// The client flags, in which clients store the type of a value
        #[arg(long, default_value_t = 0, value_name = "N")]
        flags: u32,
    },
    /// Delete a key, or all keys with a prefix in the node or its whole cluster
    Delete {
        /// The key; \xNN is any byte
        #[arg(value_parser = keys::parser(), required_unless_present = "prefix")]
        key: Option<String>,
        /// Delete the keys that start with this text; wildcards are not supported
        #[arg(long, value_parser = keys::parser(), conflicts_with = "key")]
        prefix: Option<String>,
        /// Only count the keys with the prefix
        #[arg(long, conflicts_with = "key")]
        dry_run: bool,
        /// With several sites, succeed even if other sites may still have keys with the prefix
        #[arg(long, conflicts_with = "key", requires = "prefix")]
        this_site: bool,
        /// On a terminal, do not ask before a prefix is deleted
        #[arg(long)]
        yes: bool,
    },
}

impl RecordCommand {
    fn request(&self, printer: &Printer) -> Result<AdminRequest, RequestError> {
        Ok(match self {
            Self::Get { key } => AdminRequest::Get { key: key.clone() },
            Self::Set { key, value, ttl, flags } => {
                let value = value.clone().map_or_else(read_input, |value| Ok(value.into_vec()))?;
                AdminRequest::Set {
                    key: key.clone(),
                    flags: *flags,
                    ttl: *ttl,
                    bytes: value.len(),
                    value,
                }
            }
            Self::Delete { key, prefix: None, .. } => {
                AdminRequest::Delete { key: key.clone().unwrap_or_default() }
            }
            Self::Delete { prefix: Some(prefix), dry_run, yes, .. } => {
                if prefix.ends_with('*') {
                    let reason = r"--prefix takes no pattern: omit the *, or write \x2a for it";
                    return Err(RequestError::Usage(reason.into()));
                }
                let asks = !(*dry_run || *yes || prefix.is_empty()) && printer.can_ask();
                if asks
                    && !printer.confirm(&format!(
                        "Delete all keys that start with {}?",
                        readable(prefix)
                    ))?
                {
                    return Err(RequestError::Failed(
                        "nothing was deleted; --yes skips the question".into(),
                    ));
                }
                AdminRequest::DeletePrefix { prefix: prefix.clone(), dry_run: *dry_run }
            }
        })
    }

    /// Executes the command, and prints its result.
    pub fn run(
        &self,
        connect: impl FnOnce() -> Result<NodeConnection, RequestError>,
        printer: &Printer,
        is_json: bool,
    ) -> Result<(), RequestError> {
        // The node closes a connection that waits too long for the input.
        let request = self.request(printer)?;
        let result = connect()?.execute(&request, printer)?;
        let text = match self {
            Self::Get { key } if result.is_null() => {
                return Err(RequestError::Missing(readable(key)));
            }
            Self::Get { .. } if !is_json => {
                return print_value(&StoredValue::deserialize(&result)?);
            }
            Self::Get { .. } => None,
            Self::Set { .. } => Some("Stored.\n".to_owned()),
            Self::Delete { dry_run, this_site, .. } => {
                let Deletion { keys, warning } = Deletion::deserialize(&result)?;
                if let Some(doubt) = warning.as_ref().filter(|_| !dry_run && !this_site) {
                    return Err(RequestError::Failed(format!("deleted here: {keys}; {doubt}")));
                }
                warning
                    .filter(|_| !is_json && !this_site)
                    .inspect(|warning| printer.warning(warning));
                let verb = if *dry_run { "Would delete" } else { "Deleted" };
                Some(format!("{verb} {keys} {}.\n", if keys == 1 { "key" } else { "keys" }))
            }
        };
        printer.text_or_result(text, &result);
        Ok(())
    }
}

fn read_input() -> Result<Vec<u8>, RequestError> {
    let mut value = vec![];
    let read = io::stdin().take(INPUT_BYTES_MAX).read_to_end(&mut value);
    read.map(|_| value)
        .map_err(|error| RequestError::Failed(format!("cannot read the value: {error}")))
}

fn print_value(stored: &StoredValue) -> Result<(), RequestError> {
    let mut value = STANDARD.decode(&stored.value_base64).map_err(io::Error::other)?;
    if io::stdout().is_terminal() {
        let chunks = value.utf8_chunks().map(|it| it.valid().to_owned() + &escape(it.invalid()));
        let text: String = chunks.collect();
        value = text
            .split_terminator('\n')
            .flat_map(|line| (printable(line) + "\n").into_bytes())
            .collect();
    }
    io::stdout().write_all(&value).and_then(|()| io::stdout().flush()).map_err(RequestError::Output)
}
