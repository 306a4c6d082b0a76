//! The layers of the project: crates, and the modules of a crate, that may use only those before
//! them.

use std::fs;

use crate::{Source, code_lines, report, root, sources};

/// Crates whose root lists their layers in its first code block. Each line of the block begins with
/// the names of a layer's modules. The root is `lib.rs`, or `main.rs` in a crate without a library.
const LAYERED: [&str; 10] = [
    "bench/src/",
    "engine/src/",
    "net/bridge/src/",
    "net/cluster/src/",
    "net/monitor/src/",
    "net/node/src/",
    "net/protocol/src/",
    "net/replication/src/",
    "net/uring/src/",
    "net/worker/src/",
];

/// The crates of `net/` that may use others.
const ASSEMBLING: [&str; 3] = ["worker", "node", "bridge"];

#[test]
fn modules_use_only_the_layers_before_them() {
    let offenders = LAYERED.iter().flat_map(|folder| {
        let sources: Vec<Source> =
            sources().filter(|source| source.name.starts_with(folder)).collect();
        let find = |file: &str| sources.iter().find(|source| source.name[folder.len()..] == *file);
        let root = find("lib.rs").or_else(|| find("main.rs")).expect("a crate has a root");
        let layers = listed(&root.text);
        assert!(layers.len() > 5, "{folder}: {layers:?}");
        let is_shipped =
            |source: &&Source| !source.name.contains("tests") && source.name != root.name;
        let offenders = sources.iter().filter(is_shipped).flat_map(|source| {
            let path = &source.name[folder.len()..];
            let module = path.split(['/', '.']).next().unwrap_or_default();
            let place = layers.iter().position(|layer| layer == module);
            let place = place
                .unwrap_or_else(|| panic!("{} does not list the layer of {module}", root.name));
            let later = used(&source.text).filter(|name| layers[place + 1..].contains(name));
            // A public module exports the former names of its own items.
            let later = later.filter(|name| name != "deprecated");
            later.map(|name| format!("{} uses {name}", source.name)).collect::<Vec<_>>()
        });
        offenders.collect::<Vec<_>>()
    });
    report(offenders);
}

/// Goal: each crate of `net/` can be built, tested and replaced without the others, except those
/// that put them together.
#[test]
fn crates_below_the_worker_know_only_the_engine() {
    let crates = fs::read_dir(root().join("net")).expect("a folder of the repository");
    let crates = crates.map(|entry| entry.expect("the entry can be read").path());
    report(crates.filter(|path| !ASSEMBLING.iter().any(|name| path.ends_with(name))).flat_map(
        |path| {
            let manifest =
                fs::read_to_string(path.join("Cargo.toml")).expect("a crate has a manifest");
            let siblings = manifest.lines().filter(|line| line.starts_with("ringcache-"));
            let allowed = ["ringcache-engine ", "ringcache-test-support "];
            let siblings =
                siblings.filter(|line| !allowed.iter().any(|name| line.starts_with(name)));
            siblings.map(|line| format!("{}: {line}", path.display())).collect::<Vec<_>>()
        },
    ));
}

/// The modules of all layers, lowest first.
fn listed(root: &str) -> Vec<String> {
    let block = root.split("//! ```").nth(1).unwrap_or_default();
    let names = block.lines().skip(1).map(|line| line.trim_start_matches("//! "));
    // Two spaces separate the names from their description.
    let names = names.flat_map(|line| line.split("  ").next().unwrap_or_default().split(' '));
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// The modules of the same crate that a file uses outside of its tests.
fn used(text: &str) -> impl Iterator<Item = String> {
    let shipped = text.split("#[cfg(test)]").next().unwrap_or_default();
    let paths = code_lines(shipped).flat_map(|(_, line)| line.split("crate::").skip(1));
    let names = paths.flat_map(|path| match path.strip_prefix('{') {
        Some(list) => list.split([',', '}']).map(str::trim).collect::<Vec<_>>(),
        None => vec![path],
    });
    names
        .filter_map(|name| {
            name.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next()
        })
        .map(str::to_owned)
}
