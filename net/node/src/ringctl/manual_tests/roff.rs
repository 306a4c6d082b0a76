//! The generated parts of the manual pages.

use clap::Command;
use ringcache_test_support::manual::{ArgumentEntry, about, after_help, visible_arguments};

pub fn ringcached(program: &Command, extended: &str) -> String {
    let (flags, notes, extended) = (arguments(program), notes(program), escape(extended));
    format!(".SH OPTIONS\n{flags}{notes}.PP\n.nf\n{extended}\n.fi\n")
}

pub fn ringctl(program: &Command) -> String {
    let (options, commands) = (arguments(program), commands("ringctl", program));
    format!(".SH OPTIONS\n{options}{}.SH COMMANDS\n{commands}", notes(program))
}

fn notes(program: &Command) -> String {
    let paragraph = |text| format!(".PP\n{}\n", escape(text));
    after_help(program).split_terminator("\n\n").map(paragraph).collect()
}

fn commands(path: &str, parent: &Command) -> String {
    let describe = |command: &Command| {
        let path = format!("{path} {}", command.get_name());
        let (own, below) = (arguments(command), commands(&path, command));
        format!(".SS {}\n{}\n{own}{below}", escape(&path), escape(&about(command)))
    };
    parent.get_subcommands().map(describe).collect()
}

fn arguments(command: &Command) -> String {
    visible_arguments(command).map(ArgumentEntry::of).map(argument).collect()
}

fn argument(ArgumentEntry { names, value, help }: ArgumentEntry) -> String {
    let bold = |name: &String| format!("\\fB{}\\fR", escape(name));
    let mut head = names.iter().map(bold).collect::<Vec<_>>().join(", ");
    head.extend(value.map(|value| format!(" \\fI{}\\fR", escape(&value))));
    format!(".TP\n{}\n{}\n", head.trim_start(), escape(&help))
}

fn escape(text: &str) -> String {
    text.trim_end().replace('\\', "\\e").replace('-', "\\-")
}
