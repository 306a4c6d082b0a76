//! Shell completions of both programs, from the definitions of their command lines.

use std::io::{self, Write};

use clap::Command;
use clap_complete::Shell;
use ringcache_node::config;

/// Prints one script that completes `ringctl` and `ringcached`.
pub fn print(shell: Shell, ringctl: Command) {
    let mut script = Vec::new();
    for mut program in [ringctl, config::command_line()] {
        let name = program.get_name().to_owned();
        clap_complete::generate(shell, &mut program, name, &mut script);
    }
    // A reader such as `head` may close the pipe early.
    let _ = io::stdout().write_all(&script);
}
