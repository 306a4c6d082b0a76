//! Keeps the flags and commands in the manual pages and in `docs/reference` equal to those of
//! `--help`.

mod markdown;
mod roff;

use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command, CommandFactory};
use ringcache_node::config;

/// The lines before and after the generated part of a page.
const ROFF_MARK: &str = ".\\\" Generated between these lines: see src/ringctl/manual_tests.rs.\n";
const MARKDOWN_MARK: &str = "<!-- Generated from --help between these lines. -->\n";

#[test]
fn manual_pages_have_every_flag_and_command() {
    let ringcached = roff::ringcached(&config::command_line(), &config::extended_help());
    check("packaging/man/ringcached.1", ROFF_MARK, &ringcached);
    check("packaging/man/ringctl.1", ROFF_MARK, &roff::ringctl(&crate::Cli::command()));
}

#[test]
fn references_have_every_flag_and_command() {
    let flags = markdown::ringcached(&config::command_line(), &config::extended_help());
    check("../../docs/reference/flags.md", MARKDOWN_MARK, &flags);
    let commands = markdown::ringctl(&crate::Cli::command());
    check("../../docs/reference/ringctl.md", MARKDOWN_MARK, &commands);
}

fn check(page: &str, mark: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let parts: Vec<&str> = text.split(mark).collect();
    let [head, present, tail] = parts[..] else { panic!("{page} needs two lines {mark}") };
    if env::var_os("RINGCACHE_UPDATE_MANUALS").is_some() {
        return fs::write(path, [head, generated, tail].join(mark)).expect("the page is writable");
    }
    assert!(
        present == generated,
        "{page} is out of date: RINGCACHE_UPDATE_MANUALS=1 cargo test --bin ringctl"
    );
}

/// What every kind of page says about an argument.
struct Entry {
    /// The letter and the long name, with their dashes. Empty for a positional argument.
    names: Vec<String>,
    value: Option<String>,
    help: String,
}

impl Entry {
    fn of(argument: &Arg) -> Self {
        let short = argument.get_short().map(|letter| format!("-{letter}"));
        let long = argument.get_long().map(|name| format!("--{name}"));
        let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let value = argument.get_action().takes_values().then(|| {
            if let [default] = argument.get_default_values() {
                help += &format!(" (default: {})", default.display());
            }
            let values = argument.get_possible_values();
            let mut names: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
            if names.is_empty() {
                names.extend(argument.get_value_names().into_iter().flatten().map(|name| &**name));
            }
            names.join("|")
        });
        Self { names: short.into_iter().chain(long).collect(), value, help }
    }
}

fn visible_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|argument| !argument.is_hide_set())
}

fn about(command: &Command) -> String {
    command.get_about().expect("every command has help").to_string()
}

fn after_help(command: &Command) -> String {
    command.get_after_help().map(ToString::to_string).unwrap_or_default()
}
