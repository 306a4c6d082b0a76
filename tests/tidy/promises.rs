//! Rules for what the project promises to its users (docs/reference/compatibility.md).

use std::fs;
use std::io::Write;
use std::process::Command;

use crate::{files, report, root};

/// Goal: nobody makes a test of released names pass by shortening its list. Method: every line that
/// a commit has added to a list is still in it.
#[test]
fn lists_of_released_names_only_grow() {
    let lists = files(&root().join("tests/released/names"), "txt");
    assert!(lists.len() > 5, "only {} lists", lists.len());
    if !root().join(".git").exists() {
        // Unlike `eprintln!`, this is not captured.
        let _ = writeln!(std::io::stderr(), "skipped: the lists of names have no history here");
        return;
    }
    let mut command = Command::new("git");
    command.args(["log", "--format=", "--patch", "--no-color", "--no-renames", "--no-prefix"]);
    let output = command.args(["--", "tests/released/names"]).current_dir(root()).output();
    let output = output.expect("git is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (history, mut gone) = (String::from_utf8_lossy(&output.stdout), Vec::new());
    let (mut file, mut list) = ("", String::new());
    for line in history.lines() {
        if let Some(path) = line.strip_prefix("+++ ").filter(|path| path.starts_with("tests/")) {
            (file, list) = (path, fs::read_to_string(root().join(path)).unwrap_or_default());
        } else if let Some(name) = line.strip_prefix('+').filter(|name| !name.starts_with("++"))
            && !list.lines().any(|kept| kept == name)
        {
            gone.push(format!("{file}: {name}"));
        }
    }
    report(gone.into_iter());
}

#[test]
fn only_the_engine_can_be_published() {
    let manifests = ["net", "bench", "tests"].map(|name| files(&root().join(name), "toml"));
    let manifests = manifests.into_iter().flatten().filter(|path| path.ends_with("Cargo.toml"));
    report(manifests.filter_map(|path| {
        let text = fs::read_to_string(&path).expect("a manifest is text");
        (!text.contains("\npublish = false\n")).then(|| path.display().to_string())
    }));
}
