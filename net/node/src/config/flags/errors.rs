//! The errors of the command line, in the words of `getopt_long`.

use clap::Arg;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::command;
use crate::config::{ConfigError, EXIT_FAILURE, EXIT_USAGE};

/// Rewords an error of clap to match getopt.
pub(super) fn reword(error: &clap::Error) -> ConfigError {
    let argument = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    // clap includes the value's name for a known flag: "--port <num>".
    let flag = argument.split([' ', '=']).next().unwrap_or(argument);
    let first = match error.kind() {
        ErrorKind::UnknownArgument => match flag.strip_prefix("--") {
            Some(_) => format!("unrecognized option '{flag}'"),
            None => format!("invalid option -- '{}'", flag.trim_start_matches('-')),
        },
        ErrorKind::InvalidValue | ErrorKind::NoEquals | ErrorKind::WrongNumberOfValues => {
            format!("option requires an argument -- '{flag}'")
        }
        ErrorKind::TooManyValues => format!("option '{flag}' doesn't allow an argument"),
        ErrorKind::InvalidUtf8 => {
            return ConfigError::new(EXIT_USAGE, "an argument is not valid UTF-8");
        }
        _ => error.render().to_string().trim_end().to_owned(),
    };
    let (all, name) =
        (command(), flag.strip_prefix("--").filter(|_| error.kind() == ErrorKind::UnknownArgument));
    let longer = all
        .get_arguments()
        .filter_map(Arg::get_long)
        .filter(|it| name.is_some_and(|name| it.starts_with(name)));
    let mut longer: Vec<_> = longer.map(|name| format!("'--{name}'")).collect();
    longer.sort_by_key(String::len);
    ConfigError::new(
        EXIT_FAILURE,
        match longer.len() {
            0 | 1 => {
                format!("ringcached: {first}\nIllegal argument \"?\"\n--help lists the flags.")
            }
            _ => format!(
                "ringcached: option '{flag}' is ambiguous; possibilities: {}",
                longer.join(" ")
            ),
        },
    )
}
