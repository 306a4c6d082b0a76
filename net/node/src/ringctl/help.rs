//! The overview of `ringctl --help`, whose commands are in groups.

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up a cluster", &["setup", "join", "secret"]),
    ("Operate it", &["cluster", "status", "top", "watch"]),
    ("Inspect keys and memory", &["hot", "keys", "memory", "explain-miss"]),
    ("Read and change records", &["get", "set", "delete", "lock", "locks"]),
    ("Back up one node", &["backup", "restore"]),
    ("Replicate without a cluster", &["promote", "demote", "replicate", "verify"]),
    ("Other commands", &["completions", "help"]),
];

/// Replaces the list of commands, for which clap has no headings.
pub fn grouped(command: Command) -> Command {
    // Scripts take the lines with two spaces from this heading up to an empty line.
    let mut groups = "Commands:\n".to_owned();
    for (title, names) in GROUPS {
        groups += &format!(" {title}\n");
        for name in names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or("Print the help of a command".to_owned(), ToString::to_string);
            groups += &format!("  {name:<14}{about}\n");
        }
    }
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}\nOptions of all commands:\n\
         {{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::GROUPS;

    #[test]
    fn each_command_is_in_one_group() {
        let mut command = crate::Cli::command();
        command.build();
        let mut commands = Vec::from_iter(command.get_subcommands().map(clap::Command::get_name));
        let mut grouped =
            Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
