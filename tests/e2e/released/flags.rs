//! No released flag, `-o` option or command of `ringcached` and `ringctl` disappears.

use ringcache_test_support::text;

use super::list::NameList;
use crate::server::{ringcached_path, ringctl_path, run_ringcached};

const OPTIONS: &str = "ringcached -o";

/// The unknown option after `name` keeps the node from starting.
fn accepts_option(name: &str) -> bool {
    let complaint = text(&run_ringcached(&["-o", name, "-o", "no_such_option"]).stderr);
    !complaint.contains(&format!("\"{name}\"")) && !complaint.contains("ringcached has no")
}

#[test]
fn no_flag_or_command_disappears() {
    let mut list = NameList::read("command-lines.txt");
    list.add_command_line("ringcached", &ringcached_path());
    list.add_command_line("ringctl", &ringctl_path());

    // The help text for `-o` is not generated from its parser, so each name is tried.
    assert!(!accepts_option("unknown") && !accepts_option("proxy_config"));
    let mut names = list.missing(OPTIONS);
    if list.is_growing {
        let help = text(&run_ringcached(&["--help"]).stdout);
        let section = help.split_once("(-o)").expect("the help lists the options").1;
        let words = section.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
        names.extend(words.filter(|word| !word.is_empty()).map(str::to_owned));
    }
    for name in names.iter().filter(|name| accepts_option(name)) {
        list.add(OPTIONS, name);
    }
    list.finish();
}
