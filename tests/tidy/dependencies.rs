//! Rules for the libraries that the project uses: each has a reason and a licence that permits the
//! project's own.

use std::process::Command;

use crate::root;

/// Licences that permit the distribution of the programs under MIT or Apache-2.0.
const LICENCES: [&str; 14] = [
    "MIT",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "0BSD",
    "ISC",
    "Zlib",
    "Unlicense",
    "Unicode-3.0",
    "CC0-1.0",
    // Of `webpki-roots`, a list of certificates that the bridge's MySQL client contains.
    "CDLA-Permissive-2.0",
    // Of `bitmaps`, which glommio uses: it only requires changes to that library to be published.
    "MPL-2.0+",
];

#[test]
fn every_dependency_has_a_reason() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).expect("there is a manifest");
    let (_, rest) =
        manifest.split_once("[workspace.dependencies]\n").expect("the crates share their versions");
    let section = rest.split("\n[").next().unwrap_or_default();
    let mut offenders = Vec::new();
    let mut has_reason = false;
    for line in section.lines().filter(|line| !line.is_empty()) {
        if !line.starts_with('#') && !has_reason && !line.contains("path = ") {
            offenders.push(line.to_owned());
        }
        has_reason = line.starts_with('#');
    }
    crate::report(offenders.into_iter());
}

/// Cargo downloads the libraries that no build has needed yet, such as those of the bridge.
#[test]
fn licences_permit_the_use() {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let mut command = Command::new(cargo);
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    command.args(["metadata", "--format-version", "1", "--locked", "--filter-platform", &platform]);
    command.current_dir(root());
    let output = command.output().expect("cargo runs this test");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value =
        serde_json::from_slice(&output.stdout).expect("the output is JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    assert!(packages.len() > 50, "only {} packages", packages.len());
    crate::report(packages.iter().filter_map(|package| {
        let licence = package["license"].as_str().unwrap_or("none");
        (!is_permitted(licence)).then(|| format!("{}: {licence}", package["name"]))
    }));
}

/// Whether an SPDX expression of at most one level allows at least one licence of the list in each
/// of its parts.
fn is_permitted(expression: &str) -> bool {
    expression.split(" AND ").all(|part| {
        let part = part.trim_matches(['(', ')']).replace('/', " OR ");
        part.split(" OR ").any(|licence| LICENCES.contains(&licence.trim()))
    })
}

#[test]
fn licence_expressions_are_understood() {
    assert!(is_permitted("(MIT OR Apache-2.0) AND Unicode-3.0") && is_permitted("GPL-3.0/MIT"));
    assert!(is_permitted("Apache-2.0 / MIT"));
    assert!(!is_permitted("MIT AND GPL-3.0") && !is_permitted("none"));
}
