//! A restore into a node that clients have changed since the backup: it keeps their changes, or
//! says that it could not.

use ringcache_test_support::text;

use super::{BackupTest, fetch};
use crate::server::Server;

/// Backs up ten keys, sends `command`, and restores. Returns whether `key1` exists, the exit code,
/// and what `ringctl` wrote to stderr.
fn restore_after(flags: &[&str], command: &str) -> (bool, Option<i32>, String) {
    let mut test = BackupTest::start(flags);
    test.fill(0..10, 1);
    test.backup("whole", &[]);
    let mut connection = test.node.connect();
    connection.ask(command);
    // A write removes an expired record.
    connection.ask("touch key1 0");
    let output = test.restore(&["whole"]);
    (fetch(&mut connection, "key1").is_some(), output.status.code(), text(&output.stderr))
}

#[test]
fn a_logged_delete_is_kept_without_a_warning() {
    assert_eq!(restore_after(&["--log-changes"], "delete key1"), (false, Some(0), String::new()));
    assert_eq!(restore_after(&[], "set key1 0 0 1\r\nx"), (true, Some(0), String::new()));
}

#[test]
fn a_value_that_comes_back_is_reported() {
    for command in ["delete key1", "set key1 0 -1 1\r\nx"] {
        let (exists, code, stderr) = restore_after(&[], command);
        assert!(exists && code == Some(0), "{command}: {stderr}");
        assert!(stderr.contains("deleted since the backup may be back"), "{command}: {stderr}");
    }
}

#[test]
fn a_restore_after_a_flush_fails() {
    let (exists, code, stderr) = restore_after(&[], "flush_all");
    assert!(!exists && code == Some(1) && stderr.contains("flush_all"), "{stderr}");
}

#[test]
fn a_restore_without_room_fails() {
    let mut test = BackupTest::start(&[]);
    test.fill(0..6_000, 1);
    test.backup("whole", &[]);
    test.node = Server::ringcached(&["-m", "2", "-t", "1", "-M"]);
    let output = test.restore(&["whole"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("found no memory"), "{}", text(&output.stderr));
}

#[test]
fn records_that_a_restore_removes_are_reported() {
    let mut test = BackupTest::start(&["--log-changes"]);
    test.fill(0..6_000, 1);
    test.backup("whole", &[]);
    let target = Server::ringcached(&["-m", "2", "-t", "1"]);
    assert_eq!(target.connect().ask("set own 0 0 1\r\nx"), "STORED");
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert_eq!(test.node.connect().ask("flush_all"), "OK");
    test.backup("changes", &["--since", test.path("whole").to_str().expect("UTF-8")]);
    test.node = target;
    let output = test.restore(&["whole", "changes"]);
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("were evicted") && stderr.contains("a flush_all in"), "{stderr}");
}

#[test]
fn a_replica_refuses_a_restore() {
    let mut test = BackupTest::start(&[]);
    test.fill(0..10, 1);
    test.backup("whole", &[]);
    let primary = Server::primary(&[]);
    test.node = Server::replica_of(primary.replication_port(), &[]);
    let output = test.restore(&["whole"]);
    assert!(text(&output.stderr).contains("restore into the primary"), "{}", text(&output.stderr));
    assert_eq!((output.status.code(), test.node.stat_number("curr_items")), (Some(1), 0));
}
