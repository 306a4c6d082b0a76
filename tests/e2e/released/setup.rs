//! The directory of `ringctl setup` that a release has written still describes its cluster, and the
//! flags in its bundles still start nodes.

use std::process::Command;

use ringcache_test_support::text;

use super::fixture::Fixture;
use crate::server::{ringctl_path, run, run_ringcached};

const RELEASE: &str = "cdd4f531";

/// The words of `OPTIONS` in a file of a bundle.
fn flags(fixture: &Fixture, bundle: &str, file: &str) -> Vec<String> {
    let output = run(Command::new("tar").args(["-xOf", &fixture.path(bundle), file]));
    let contents = text(&output.stdout);
    let options = contents.split('"').nth(1).unwrap_or_else(|| panic!("{output:?}"));
    options.split_whitespace().filter(|word| *word != "\\").map(str::to_owned).collect()
}

#[test]
fn a_cluster_grows_from_its_directory() {
    let fixture = Fixture::unpack(RELEASE, "setup");
    let secrets =
        || ["secret", "dashboard-password", "nodes-ca.pem"].map(|name| fixture.read(name));
    let before = secrets();
    let mut setup = Command::new(ringctl_path());
    let output = run(setup.args(["setup", "--add", "e", "--directory", &fixture.path("")]));
    assert!(output.status.success(), "{output:?}");
    assert_eq!(secrets(), before);
    let added = flags(&fixture, "e.tar", "etc/ringcached-1.conf").join(" ");
    for kept in ["jump --client-servers a:11211,b:11211,d:11211,e:11211", "w:12211", "-I 2m"] {
        assert!(added.contains(kept), "{added}");
    }
}

#[test]
fn the_flags_of_each_kind_of_bundle_are_accepted() {
    let fixture = Fixture::unpack(RELEASE, "setup");
    for (bundle, file) in [
        ("d.tar", "etc/ringcached-2.conf"),
        ("w.tar", "etc/ringcached-1.conf"),
        ("application.tar", "etc/ringcached.conf"),
    ] {
        let flags = flags(&fixture, bundle, file);
        let mut arguments = Vec::from_iter(flags.iter().map(String::as_str));
        arguments.push("--memory-needed");
        let output = run_ringcached(&arguments);
        assert!(output.status.success(), "{bundle}: {output:?}");
    }
}
