//! Generates the parts of the manual that repeat `--help`, and keeps the pages equal to them.

pub mod markdown;

use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command};

/// More possible values are listed after the help.
const VALUES_IN_SYNTAX_MAX: usize = 8;

/// Asserts that the text between the two lines `mark` of a page is `generated`. With
/// `RINGCACHE_UPDATE_MANUALS`, it writes that text instead.
pub fn check_page(page: &Path, mark: &str, generated: &str) {
    let text = fs::read_to_string(page).expect("the page exists");
    let parts: Vec<&str> = text.split(mark).collect();
    let [head, present, tail] = parts[..] else { panic!("{page:?} needs two lines {mark}") };
    if env::var_os("RINGCACHE_UPDATE_MANUALS").is_some() {
        return fs::write(page, [head, generated, tail].join(mark)).expect("the page is writable");
    }
    assert!(
        present == generated,
        "{page:?} is out of date: run this test with RINGCACHE_UPDATE_MANUALS=1"
    );
}

/// What every kind of page says about an argument.
pub struct ArgumentEntry {
    /// The letter and the long name, with their dashes. Empty for a positional argument.
    pub names: Vec<String>,
    /// The name of its value, or the possible values. `None` for a switch.
    pub value: Option<String>,
    /// Its help, with the default.
    pub help: String,
}

impl ArgumentEntry {
    /// Describes an argument of clap.
    pub fn of(argument: &Arg) -> Self {
        let short = argument.get_short().map(|letter| format!("-{letter}"));
        let long = argument.get_long().map(|name| format!("--{name}"));
        let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let value = argument.get_action().takes_values().then(|| {
            if let [default] = argument.get_default_values() {
                help += &format!(" (default: {})", default.display());
            }
            let values = argument.get_possible_values();
            let mut names: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
            if names.len() > VALUES_IN_SYNTAX_MAX {
                help += &format!(" (values: {})", names.join(", "));
                names.clear();
            }
            if names.is_empty() {
                names.extend(argument.get_value_names().into_iter().flatten().map(|name| &**name));
            }
            names.join("|")
        });
        Self { names: short.into_iter().chain(long).collect(), value, help }
    }
}

/// The arguments that `--help` shows.
pub fn visible_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| !argument.is_hide_set())
}

/// The summary of a command.
pub fn about(command: &Command) -> String {
    command.get_about().expect("every command has help").to_string()
}

/// The text below the arguments, or an empty one.
pub fn after_help(command: &Command) -> String {
    command.get_after_help().map(ToString::to_string).unwrap_or_default()
}
