//! The generated parts of the pages in `docs/reference`.

use clap::{Arg, Command};

use super::{ArgumentEntry, about, after_help, visible_arguments};

/// The line before and after the generated part of a page.
pub const MARK: &str = "<!-- Generated from --help between these lines. -->\n";
const COLUMNS_MAX: usize = 100;

/// A table for each heading of the flags, and the help of the `extended` options.
pub fn flags_reference(program: &Command, extended: &str) -> String {
    let flags: Vec<&Arg> = visible_arguments(program).collect();
    let section = |flags: &[&Arg]| {
        let heading = flags[0].get_help_heading().expect("every flag is in a section");
        format!("\n## {heading}\n\n{}", table(flags.iter().copied()))
    };
    let sections = flags.chunk_by(|one, next| one.get_help_heading() == next.get_help_heading());
    let (_, options) = extended.split_once('\n').expect("the first line is a heading");
    format!(
        "{}\n## Numbers\n\n{}\n\n## Extended options\n\n```text\n{options}```\n\n",
        sections.map(section).collect::<String>(),
        after_help(program)
    )
}

/// The global flags of a program, and a section for each of its commands.
pub fn commands_reference(program: &Command) -> String {
    let introduction = format!("{}\n{}", table(visible_arguments(program)), after_help(program));
    format!("\n{}\n{}\n", introduction.trim_end(), commands("", program))
}

fn table<'a>(flags: impl Iterator<Item = &'a Arg>) -> String {
    let cell = |text: &str| text.replace('|', "\\|");
    let row =
        |entry: ArgumentEntry| format!("| {} | {} |\n", cell(&syntax(&entry)), cell(&entry.help));
    format!(
        "| flag | meaning |\n|---|---|\n{}",
        flags.map(ArgumentEntry::of).map(row).collect::<String>()
    )
}

/// A section for each command that has no subcommands.
fn commands(path: &str, parent: &Command) -> String {
    let describe = |command: &Command| {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            return commands(&path, command);
        }
        let item = |argument: &Arg| {
            let entry = ArgumentEntry::of(argument);
            let is_optional = argument.is_positional() && !argument.is_required_set();
            let remark = if is_optional { " (optional)" } else { "" };
            wrap(&format!("- {}{remark}: {}", syntax(&entry), entry.help), "  ")
        };
        let list: String = visible_arguments(command).map(item).collect();
        format!("\n##{path}\n\n{}{list}", wrap(&(about(command) + "."), ""))
    };
    parent.get_subcommands().map(describe).collect()
}

fn syntax(entry: &ArgumentEntry) -> String {
    let value = entry.value.as_deref().unwrap_or_default();
    format!("`{}`", format!("{} {value}", entry.names.join(", ")).trim())
}

fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS_MAX => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}
