//! The choice of groups in `.ci/run`, in a repository whose steps only print their commands.

use std::process::Command;

use ringcache_test_support::server::{Directory, peer_program, run};
use ringcache_test_support::text;

use crate::root;

const SETUP: &str = r#"
    mkdir .ci bin; cp "$0"/.ci/{run,groups} .ci; PATH="$PWD/bin:$PATH"
    for stub in bin/{cargo,rustc,patch} .ci/{peers,scripts}; do
        printf '#!/bin/sh\necho "${0##*/} $*"; [ "$*" != "$FAILING" ]' >$stub; chmod +x $stub
    done
    change() { for file; do mkdir -p "$(dirname "$file")"; echo >>"$file"; done; }
    commit() { change "$@"; git add .; git -c user.name=a -c user.email=a commit -qm change; }
    git init -q
    commit Cargo.toml engine/src/lib.rs net/{uring,protocol}/a tests/packages/a
    git tag base
    export CI=true FAILING=nothing
"#;

/// The output of a script that must succeed, or `None` without git.
fn output_of(script: &str) -> Option<String> {
    peer_program("git")?;
    let (folder, mut shell) = (Directory::create(), Command::new(peer_program("bash")?));
    shell.env_clear().env("PATH", std::env::var_os("PATH")?).current_dir(folder.path());
    let output = run(shell.arg("-ec").arg(format!("{SETUP}{script}")).arg(root()));
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    Some(text(&output.stdout))
}

#[test]
fn a_run_has_the_touched_groups_and_only_their_peers() {
    let script = "commit net/bridge/a; change tests/clients/a; CI_BASE=base .ci/run";
    let Some(output) = output_of(script) else { return };
    let peers: Vec<_> = output.lines().filter_map(|line| line.strip_prefix("peers ")).collect();
    assert_eq!(peers, ["core", "clients", "bridge"]);
    assert!(output.contains("\ncargo test --no-fail-fast\n"), "{output}");
    assert!(output.contains("\nleft out as untouched: long simulators "), "{output}");
}

#[test]
fn groups_that_need_root_are_named_outside_ci() {
    let Some(output) = output_of("commit tests/kubernetes/a; CI= CI_BASE=base .ci/run") else {
        return;
    };
    assert!(output.contains("\nleft out without CI=true: kubernetes\n"), "{output}");
    assert!(!output.contains("\npeers "), "{output}");
}

#[test]
fn a_change_that_touches_no_group_gets_one() {
    let Some(output) = output_of("commit LICENSE; CI_BASE=base .ci/groups") else { return };
    assert_eq!(output.lines().count(), 1, "{output}");
}

/// Method: bash takes the time that has already passed from `SECONDS`.
#[test]
fn groups_that_would_end_too_late_are_named() {
    for base in ["", "unknown", "HEAD", "base"] {
        let script =
            format!("commit .ci/a; commit net/bridge/a; env CI_BASE={base} SECONDS=2400 .ci/run");
        let Some(output) = output_of(&script) else { return };
        let summary = "\nran: core bridge\nleft out as untouched: none\n";
        assert!(output.contains(summary), "{output}");
        assert!(output.contains("\nrun them with: .ci/run long simulators "), "{output}");
    }
}

#[test]
fn a_failure_in_a_group_fails_the_run() {
    let script = "commit net/bridge/a; FAILING='test --no-fail-fast --package ringcache-bridge'
        CI_BASE=base .ci/run || echo code $?";
    let Some(output) = output_of(script) else { return };
    assert!(output.ends_with("--package ringcache-bridge\ncode 1\n"), "{output}");
}
