//! The result of `.ci/run`, in a repository whose tools only print their commands.

use std::process::Command;

use ringcache_test_support::server::{Directory, peer_program, run};
use ringcache_test_support::text;

use crate::root;

const SETUP: &str = r#"
    MARKS=target/passed/tree; mkdir -p .ci bin tests/mutants $MARKS
    PATH="$PWD/bin:$PATH"; git init -q
    for script in .ci/run tests/mutants/run; do cp "$0/$script" $script; done
    for stub in bin/{cargo,rustc,patch} .ci/peers; do
        printf '#!/bin/sh\necho "${0##*/} $*"; [ "$*" != "$FAILING" ]' >$stub; chmod +x $stub
    done
    echo target >.gitignore; touch Cargo.toml; export CI=true
"#;

/// Runs a script that must fail, and must print these lines apart from their spacing.
fn assert_fails(script: &str, lines: &[&str]) {
    let (Some(_), Some(bash)) = (peer_program("git"), peer_program("bash")) else { return };
    let (folder, mut shell) = (Directory::create(), Command::new(bash));
    shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).current_dir(folder.path());
    let output = run(shell.arg("-ec").arg(format!("{SETUP}{script}")).arg(root()));
    let printed = Vec::from_iter(text(&output.stdout).split_whitespace()).join(" ");
    assert!(!output.status.success(), "{output:?}");
    assert!(lines.iter().all(|line| printed.contains(line)), "{output:?}");
}

#[test]
fn any_failed_command_fails_its_part_and_the_others_still_run() {
    let run = |failing| format!("FAILING='{failing}' .ci/run format tests docs");
    assert_fails(&run("fmt --all --check"), &["format FAILED", "tests passed"]);
    assert_fails(&run("test --no-fail-fast"), &["tests FAILED", "docs passed"]);
    assert_fails(&run("core format tests docs"), &["peers FAILED", "docs passed"]);
}

#[test]
fn a_resumed_run_repeats_the_parts_that_have_not_passed() {
    let script = "export RINGCACHE_PASSED=$MARKS FAILING='test --no-fail-fast'
        .ci/run format tests >/dev/null || .ci/run format tests";
    assert_fails(script, &["format passed earlier", "tests FAILED"]);
}

#[test]
fn a_resumed_run_remembers_failures() {
    let script = "export RINGCACHE_PASSED=$MARKS
        DOC='doc --workspace --no-deps --quiet'; .ci/run docs >/dev/null
        env -u RINGCACHE_PASSED FAILING=\"$DOC\" .ci/run docs >/dev/null || true
        FAILING='fmt --all --check' .ci/run format || .ci/run format
        FAILING=$DOC .ci/run docs";
    assert_fails(script, &["format passed on retry", "docs FAILED"]);
}

#[test]
fn a_resumed_run_names_a_failure_of_another_run_as_a_retry() {
    let script = "FAILING='fmt --all --check' .ci/run format ||
        RINGCACHE_PASSED=$MARKS FAILING='test --no-fail-fast' .ci/run format tests";
    assert_fails(script, &["format passed on retry"]);
}

#[test]
fn a_mutant_that_has_survived_since_it_was_found_runs_again() {
    // The test fails once, with the patch, and never again.
    let script = "echo 'Test: --lib' >tests/mutants/any.patch
        echo ' && mkdir ../once && echo test any ... FAILED; true' >>bin/cargo
        RINGCACHE_PASSED=$MARKS .ci/run mutants || exit 0
        .ci/run mutants >/dev/null || RINGCACHE_PASSED=$MARKS .ci/run mutants";
    assert_fails(script, &["any test any ... FAILED", "any NOT FOUND", "mutants FAILED"]);
}

#[test]
fn a_mutant_whose_test_always_fails_is_not_found() {
    let script = "echo 'Test: --lib' >tests/mutants/any.patch
        echo ' && echo test any ... FAILED; false' >>bin/cargo; .ci/run mutants";
    assert_fails(script, &["any NOT FOUND: error: the test fails without the patch"]);
}

#[test]
fn a_mutant_that_does_not_compile_is_not_found() {
    let script = "echo 'Test: --lib' >tests/mutants/typo.patch
        FAILING='test --lib' .ci/run mutants";
    assert_fails(script, &["typo NOT FOUND", "mutants FAILED"]);
}

#[test]
fn a_name_without_a_test_fails_its_part() {
    let script = "echo ' && echo test scripts::ruby ... ok' >>bin/cargo; .ci/run clients";
    assert_fails(script, &["scripts::php no test matches scripts::py", "clients FAILED"]);
}

#[test]
fn no_pass_is_remembered_if_the_files_change() {
    let script = "echo ' && echo test guides::all ... ok | tee edit' >>bin/cargo; .ci/run deep";
    assert_fails(script, &["the files have changed during manuals"]);
}
