//! Keeps the flags and commands in the manual pages and in `docs/reference` equal to those of
//! `--help`.

mod roff;

use std::path::Path;

use clap::CommandFactory;
use ringcache_node::config;
use ringcache_test_support::manual::{check_page, markdown};

/// The line before and after the generated part of a manual page.
const ROFF_MARK: &str = ".\\\" Generated between these lines: see src/ringctl/manual_tests.rs.\n";

#[test]
fn manual_pages_have_every_flag_and_command() {
    let ringcached = roff::ringcached(&config::command_line(), &config::extended_help());
    check("packaging/man/ringcached.1", ROFF_MARK, &ringcached);
    check("packaging/man/ringctl.1", ROFF_MARK, &roff::ringctl(&crate::Cli::command()));
}

#[test]
fn references_have_every_flag_and_command() {
    let flags = markdown::flags_reference(&config::command_line(), &config::extended_help());
    check("../../docs/reference/flags.md", markdown::MARK, &flags);
    let commands = markdown::commands_reference(&crate::Cli::command());
    check("../../docs/reference/ringctl.md", markdown::MARK, &commands);
}

fn check(page: &str, mark: &str, generated: &str) {
    check_page(&Path::new(env!("CARGO_MANIFEST_DIR")).join(page), mark, generated);
}
