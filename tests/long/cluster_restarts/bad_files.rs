//! Memory files whose records must not be served.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{WarmNodes, refusal};
use crate::server::{Server, run};

/// Copies a memory file, which is sparse, and its metadata.
fn copy(from: &Path, to: &Path) {
    for extension in ["", "meta"] {
        let paths = [from, to].map(|path| path.with_extension(extension));
        assert!(run(Command::new("cp").arg("--sparse=always").args(paths)).status.success());
    }
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Goal: a file that is valuable elsewhere prevents the start, and neither it nor the records that
/// the cluster waits for are harmed.
#[test]
fn files_of_others_and_of_older_stops_are_refused_and_kept() {
    let (mut warm, mut foreign) = (WarmNodes::formed(3, &[]), WarmNodes::formed(1, &[]));
    let (writers, foreign_writers) = (warm.fill(), foreign.fill());
    let [older, single, secret] = ["older", "single", "secret"].map(|it| warm.path(it));
    warm.suspend(1);
    copy(&warm.file(1), &older);
    warm.start(1);
    warm.await_settled();
    warm.change(0, &writers);
    warm.suspend(1);
    foreign.suspend(0);
    let mut server = Server::ringcached(&["-e", utf8(&single)]);
    assert_eq!(server.connect().ask("set own 0 0 1\r\nx"), "STORED");
    server.signal("USR1");
    assert!(server.wait().success());
    fs::write(&secret, "a secret that this cluster has never had").expect("a new file");

    let (foreign_file, no_votes) = (foreign.file(0), warm.path("votes"));
    for (flags, reason) in [
        (&["-e", utf8(&older)][..], "from an older stop"),
        (&["-e", utf8(&single)], "a node outside a cluster"),
        (&["-e", utf8(&foreign_file)], "but this node is in cluster"),
        // Only the other nodes can tell it which cluster this is.
        (&["-e", utf8(&foreign_file), "--cluster-dir", utf8(&no_votes)], "but this node is in"),
        (&["--replication-secret", utf8(&secret)], "another --replication-secret"),
    ] {
        let error = warm.refused_start(1, flags);
        assert!(error.contains(reason), "{flags:?}: {error}");
    }
    assert!(refusal(&["-e", utf8(&warm.file(1))]).contains("this node has no --cluster"));

    warm.start(1);
    foreign.start(0);
    warm.await_settled();
    foreign.await_settled();
    assert_eq!((warm.count_lost(0, &writers), foreign.count_lost(0, &foreign_writers)), (0, 0));
    assert_eq!(Server::ringcached(&["-e", utf8(&single)]).connect().ask("mg own"), "HD");
}

/// Goal: a node whose records are useless returns without an operator, and none of them is served.
#[test]
fn outdated_and_copied_records_are_dropped() {
    let mut warm = WarmNodes::formed(3, &[]);
    warm.nodes.node(0).control(&["cluster", "set", "balance", "off"]);
    let writers = warm.fill();
    let expect_drop = |warm: &WarmNodes, at: usize| {
        warm.await_log(at, "the saved records are dropped");
        warm.await_log(at, "cleared slots");
        assert_eq!(warm.nodes.node(at).stat_number("curr_items"), 0);
    };
    warm.suspend(1);
    let kept = warm.path("copy");
    copy(&warm.file(1), &kept);
    warm.start(1);
    warm.await_settled();
    warm.change(0, &writers);

    // A crash leaves no metadata, so nothing shows that the copy is older.
    warm.nodes.kill(1);
    copy(&kept, &warm.file(1));
    warm.start(1);
    expect_drop(&warm, 1);
    warm.await_replacement(1);
    assert!(warm.count_lost(1, &writers) > 0);

    warm.change(0, &writers);
    warm.suspend(2);
    warm.nodes.node(0).control(&["cluster", "set", "restart-wait", "0"]);
    warm.await_replacement(2);
    assert!(warm.count_lost(0, &writers) > 0);
    warm.change(0, &writers);
    warm.start(2);
    expect_drop(&warm, 2);
    assert_eq!(warm.count_lost(2, &writers), 0);
}

/// Goal: if a primary returns without its records, its replica's are used.
#[test]
fn a_replica_replaces_a_primary_whose_file_is_unusable() {
    let mut warm = WarmNodes::formed(2, &["--replicas", "1", "--replication-mode", "semi-sync"]);
    let writers = warm.fill();
    let truncate = |path: &Path, bytes: u64| {
        let file = fs::File::options().write(true).open(path).expect("the node has saved it");
        file.set_len(bytes).expect("a file can shrink");
    };
    for damage in ["memory", "metadata", "crash"] {
        let primary = warm.nodes.primary();
        warm.stop_all(primary);
        match damage {
            "memory" => truncate(&warm.file(primary), 4096),
            "metadata" => truncate(&warm.metadata(primary), 200),
            _ => {
                warm.start(primary);
                warm.nodes.kill(primary);
            }
        }
        warm.start(primary);
        warm.await_log(primary, "the cache starts empty");
        warm.start(1 - primary);
        warm.await_settled();
        assert_eq!(warm.count_lost(primary, &writers), 0, "{damage}");
        warm.change(primary, &writers);
    }
}

/// Goal: a node whose directory is as old as its file does not end the wait for the right file.
#[test]
fn an_old_file_with_an_old_directory_is_refused() {
    let mut warm = WarmNodes::formed(3, &[]);
    let writers = warm.fill();
    let [older, newer, old_votes] = ["older", "newer", "votes"].map(|it| warm.path(it));
    let votes = warm.nodes.voter_directory(0);
    let copy_directory = |from: &Path, to: &Path| {
        assert!(run(Command::new("cp").arg("-aT").args([from, to])).status.success());
    };
    warm.stop_all(0);
    copy(&warm.file(0), &older);
    copy_directory(&votes, &old_votes);
    (0..3).for_each(|at| warm.start(at));
    warm.await_settled();
    warm.change(0, &writers);
    warm.stop_all(0);
    copy(&warm.file(0), &newer);
    copy(&older, &warm.file(0));
    copy_directory(&old_votes, &votes);

    (0..3).for_each(|at| warm.start(at));
    let (code, log) = warm.await_exit(0);
    assert!(code == Some(71) && log.contains("from an older stop"), "{code:?}: {log}");
    copy(&newer, &warm.file(0));
    warm.start(0);
    warm.await_settled();
    assert_eq!(warm.count_lost(0, &writers), 0);
}
