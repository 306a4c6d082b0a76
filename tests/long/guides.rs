//! Runs the `sh` blocks of each guide as they are written, from the top of the page, and
//! compares the outputs that the page shows.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::server::{in_namespace, peer_program, ringcached_path, run, run_within};

/// Gives a page the default ports and sockets, and an empty folder. It starts in the folder of the
/// programs, which the new `/tmp` might hide.
const OWN_MACHINE: &str = "ip link set lo up
    mount -t tmpfs none /tmp; mount -t tmpfs none /run; mkdir /tmp/bin /tmp/work
    mount --no-canonicalize --bind . /tmp/bin; cd /tmp/work
    export PATH=/tmp/bin:$PATH; unset XDG_RUNTIME_DIR TMPDIR";
const TIME_MAX: Duration = Duration::from_secs(180);

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

fn git(arguments: &[&str]) -> String {
    let output = run(Command::new("git").args(arguments).current_dir(repository()));
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("pages are text")
}

/// `page` is a path, or `COMMIT:PATH`.
fn text_of(page: &str) -> String {
    if page.contains(':') {
        git(&["show", page])
    } else {
        fs::read_to_string(repository().join(page)).expect("the page exists")
    }
}

/// Each `sh` block, with the `text` block that directly follows it, or an empty one.
fn steps(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.split("\n```sh\n").skip(1).map(|rest| {
        let (commands, after) = rest.split_once("```").expect("the block ends");
        let output = after.strip_prefix("\n\n```text\n").and_then(|rest| rest.split_once("```"));
        (commands, output.map_or("", |(output, _)| output))
    })
}

fn script(page: &str) -> String {
    steps(&text_of(page)).map(|(commands, _)| commands).collect()
}

/// Every command must succeed. Servers that remain end with their namespace of processes.
fn run_page(page: &str, prelude: &str) {
    let script = script(page);
    assert!(script.contains("ringcached"), "{page} has no recipe");
    if ["ip", "curl", "openssl"].into_iter().any(|name| peer_program(name).is_none()) {
        return;
    }
    let Some(mut shell) = in_namespace("--net", "true") else { return };
    let programs = ringcached_path();
    shell.current_dir(programs.parent().expect("a program is in a folder"));
    shell.args(["unshare", "--mount-proc", "--pid", "--kill-child"]);
    shell.args(["bash", "-exo", "pipefail", "-c"]);
    let output = run_within(TIME_MAX, shell.arg(format!("{OWN_MACHINE}\n{prelude}\n{script}")));
    assert!(output.status.success(), "{page}:\n{}", String::from_utf8_lossy(&output.stderr));
    // The output of a released page is no promise.
    if !page.contains(':') {
        check_outputs(page, &String::from_utf8_lossy(&output.stdout));
    }
}

/// The lines of the outputs must be printed in their order, and `...` matches any text. Of a
/// table, only the first column is compared, because its figures vary; of a node, also its role.
fn check_outputs(page: &str, mut printed: &str) {
    let text = text_of(page);
    for line in steps(&text).flat_map(|(_, output)| output.lines()) {
        let is_node = line.starts_with("127.") && line.contains("  ");
        let columns = Vec::from_iter(line.trim().split("  ").take(if is_node { 2 } else { 1 }));
        for fixed in columns.join("  ").split("...") {
            let found = printed.split_once(fixed);
            printed = found.unwrap_or_else(|| panic!("{page}: no {line:?} in {printed}")).1;
        }
    }
}

macro_rules! guides {
    ($($test:ident: $page:literal,)*) => {
        const PAGES: &[&str] = &[$($page),*];
        $(#[test]
        fn $test() {
            run_page($page, "");
        })*
    };
}

guides! {
    readme: "README.md",
    backups: "docs/backups.md",
    cluster: "docs/cluster.md",
    flash: "docs/flash.md",
    full_cache: "docs/full-cache.md",
    locks: "docs/locks.md",
    migrating: "docs/migrating-from-memcached.md",
    monitoring: "docs/monitoring.md",
    operating: "docs/operating.md",
    reads: "docs/reads.md",
    replication: "docs/replication.md",
    security: "docs/security.md",
    start: "docs/start.md",
    warm_restarts: "docs/warm-restarts.md",
}

#[test]
fn every_guide_with_a_recipe_is_run() {
    for entry in fs::read_dir(repository().join("docs")).expect("the folder exists") {
        let page = format!("docs/{}", entry.expect("it is readable").file_name().display());
        let has_recipe = page.ends_with(".md") && !script(&page).is_empty();
        assert!(!has_recipe || PAGES.contains(&page.as_str()), "{page} is not listed");
    }
}

/// Runs the guides of 0.4.0 to 0.6.0 with today's programs.
fn run_released_pages(prelude: &str) {
    let pages = git(&[
        "grep",
        "-l",
        "^```sh$",
        "b9031d4c",
        "c07891a6",
        "79c381c4",
        "--",
        "README.md",
        ":(glob)docs/*.md",
    ]);
    let fails = |page: &&str| std::panic::catch_unwind(|| run_page(page, prelude)).is_err();
    let failed = Vec::from_iter(pages.lines().filter(fails));
    assert!(failed.is_empty(), "{failed:?}");
}

#[test]
#[ignore = "`.ci/run deep` runs it"]
fn released_guides_work() {
    run_released_pages("");
}

#[test]
#[ignore = "`.ci/run deep` runs it"]
fn released_guides_work_on_full_caches() {
    run_released_pages(include_str!("fill_caches.bash"));
}
