//! Keeps the flags and commands in the manual pages equal to those of `--help`.

use std::path::Path;
use std::{env, fs};

use clap::{Arg, Command, CommandFactory};
use ringcache_node::config;

/// The line before and after the generated part of a page.
const MARK: &str = ".\\\" Generated between these lines: see src/ringctl/manual_tests.rs.\n";

#[test]
fn manual_pages_have_every_flag_and_command() {
    let ringcached = arguments(&config::command_line());
    let extended = escape(&config::extended_help());
    check("ringcached.1", &format!(".SH OPTIONS\n{ringcached}.PP\n.nf\n{extended}\n.fi\n"));
    let ringctl = crate::Cli::command();
    let (options, commands) = (arguments(&ringctl), commands("ringctl", &ringctl));
    check("ringctl.1", &format!(".SH OPTIONS\n{options}.SH COMMANDS\n{commands}"));
}

fn check(page: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/man").join(page);
    let text = fs::read_to_string(&path).expect("the page exists");
    let parts: Vec<&str> = text.split(MARK).collect();
    let [head, present, tail] = parts[..] else { panic!("{page} needs two lines {MARK}") };
    if env::var_os("RINGCACHE_UPDATE_MANUALS").is_some() {
        return fs::write(path, [head, generated, tail].join(MARK)).expect("the page is writable");
    }
    assert!(
        present == generated,
        "{page} is out of date: RINGCACHE_UPDATE_MANUALS=1 cargo test --workspace --bin ringctl"
    );
}

fn commands(path: &str, parent: &Command) -> String {
    let describe = |command: &Command| {
        let path = format!("{path} {}", command.get_name());
        let about = escape(&command.get_about().expect("every command has help").to_string());
        let (own, below) = (arguments(command), commands(&path, command));
        format!(".SS {}\n{about}\n{own}{below}", escape(&path))
    };
    parent.get_subcommands().map(describe).collect()
}

fn arguments(command: &Command) -> String {
    command.get_arguments().filter(|argument| !argument.is_hide_set()).map(argument).collect()
}

fn argument(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("-{letter}"));
    let long = argument.get_long().map(|name| format!("--{name}"));
    let bold = |name: String| format!("\\fB{}\\fR", escape(&name));
    let mut head = short.into_iter().chain(long).map(bold).collect::<Vec<_>>().join(", ");
    let mut help = argument.get_help().map(ToString::to_string).unwrap_or_default();
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values();
        let mut names: Vec<&str> = values.iter().map(|value| value.get_name()).collect();
        if names.is_empty() {
            names.extend(argument.get_value_names().into_iter().flatten().map(|name| &**name));
        }
        head += &format!(" \\fI{}\\fR", escape(&names.join("|")));
        if let [default] = argument.get_default_values() {
            help += &format!(" (default: {})", default.display());
        }
    }
    format!(".TP\n{}\n{}\n", head.trim_start(), escape(&help))
}

fn escape(text: &str) -> String {
    text.trim_end().replace('\\', "\\e").replace('-', "\\-")
}
