//! Backups of a running server: a restore returns the same records with any number of workers.
//! Corrupted files are refused with the offset of the corruption, and none of their records is
//! loaded. Killing the server never leads to a wrong restore.

mod later_changes;
mod parts;

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use ringcache_test_support::text;

use crate::server::{
    Connection, Directory, Server, ringcached_command, ringctl_path, run_ringcached,
};

/// The expected flags and value of each key.
type Model = HashMap<String, (u32, String)>;

/// A server, and a directory for its backups.
struct BackupTest {
    node: Server,
    directory: Directory,
    model: Model,
}

impl BackupTest {
    fn start(flags: &[&str]) -> Self {
        let directory = Directory::create();
        Self { node: Server::ringcached(flags), directory, model: Model::new() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Stores values of many lengths. A few are so large that they get their own memory run.
    fn fill(&mut self, keys: std::ops::Range<u32>, salt: u32) {
        let mut connection = self.node.connect();
        for key in keys {
            let bytes = if key % 300 == 299 { 200_000 } else { (key * 7 + salt) % 900 };
            let value: String = (0..bytes)
                .map(|at| char::from(b'a' + ((at / 8 + key + salt) % 26) as u8))
                .collect();
            let flags = key % 3;
            connection
                .send(format!("set key{key} {flags} 0 {} noreply\r\n{value}\r\n", value.len()));
            self.model.insert(format!("key{key}"), (flags, value));
        }
        assert_eq!(connection.ask("mn"), "MN");
    }

    fn backup(&self, name: &str, more: &[&str]) -> serde_json::Value {
        let path = self.path(name);
        let arguments = [&["--json", "backup", path.to_str().expect("UTF-8")], more].concat();
        let output = self.node.ringctl(&arguments);
        assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    }

    fn restore(&self, names: &[&str]) -> Output {
        let paths: Vec<PathBuf> = names.iter().map(|name| self.path(name)).collect();
        let arguments: Vec<&str> = ["restore"]
            .into_iter()
            .chain(paths.iter().map(|path| path.to_str().expect("UTF-8")))
            .collect();
        self.node.ringctl(&arguments)
    }
}

/// Starts a server with these backups.
fn start_from_backups(files: &[&Path], flags: &[&str]) -> Server {
    let mut all: Vec<&str> = flags.to_vec();
    files.iter().for_each(|file| all.extend(["--restore", file.to_str().expect("UTF-8")]));
    Server::ringcached(&all)
}

/// Compares all values of the model, and the number of records.
fn check(server: &Server, model: &Model) {
    assert_eq!(server.stat_number("curr_items"), model.len() as u64);
    check_values(server, model);
}

fn check_values(server: &Server, model: &Model) {
    let mut connection = server.connect();
    for (key, expected) in model {
        assert_eq!(fetch(&mut connection, key).as_ref(), Some(expected), "{key}");
    }
}

fn fetch(connection: &mut Connection, key: &str) -> Option<(u32, String)> {
    let head = connection.ask(&format!("get {key}"));
    if head == "END" {
        return None;
    }
    let flags = head.split(' ').nth(2).expect("VALUE key flags bytes").parse().expect("a number");
    let value = connection.receive_line();
    assert_eq!(connection.receive_line(), "END");
    Some((flags, value))
}

#[test]
fn a_backup_is_restored_with_any_number_of_workers() {
    let mut fixture = BackupTest::start(&["-t", "2", "-m", "128"]);
    fixture.fill(0..3_000, 1);
    let taken = fixture.backup("whole", &[]);
    assert_eq!((taken["records"].as_u64(), taken["kind"].as_str()), (Some(3_000), Some("whole")));
    assert_eq!(
        fs::metadata(fixture.path("whole")).expect("the file exists").permissions().mode() & 0o777,
        0o600
    );
    let compressed = fixture.backup("compressed", &["--compress"]);
    assert_eq!(compressed["digest"], taken["digest"], "the same records");
    assert!(compressed["file_bytes"].as_u64() < taken["file_bytes"].as_u64());
    for (name, workers) in [("whole", "1"), ("whole", "2"), ("compressed", "3")] {
        check(
            &start_from_backups(&[&fixture.path(name)], &["-t", workers, "-m", "128"]),
            &fixture.model,
        );
    }
    // Half of the slots has about half of the keys.
    fixture.backup("low", &["--slots", "0-8191"]);
    fixture.backup("high", &["--slots", "8192-16383"]);
    let low = start_from_backups(&[&fixture.path("low")], &["-m", "128"]).stat_number("curr_items");
    assert!((1_200..1_800).contains(&low), "{low}");
    check(
        &start_from_backups(&[&fixture.path("low"), &fixture.path("high")], &["-m", "128"]),
        &fixture.model,
    );
    let status = text(&fixture.node.ringctl(&["status"]).stdout);
    assert!(status.contains("last_backup.path"), "{status}");
}

/// Goal: if one shard fills the memory, shards that come later in the file still get some.
#[test]
fn a_backup_that_exceeds_the_memory_is_restored_as_far_as_it_fits() {
    let fixture = BackupTest::start(&["-t", "2", "-m", "256"]);
    let mut connection = fixture.node.connect();
    let value = "x".repeat(100_000);
    for key in 0..1_500 {
        connection.send(format!("set key{key} 0 0 100000 noreply\r\n{value}\r\n"));
    }
    assert_eq!(connection.ask("mn"), "MN");
    fixture.backup("large", &[]);
    let records = start_from_backups(&[&fixture.path("large")], &["-t", "2", "-m", "32"])
        .stat_number("curr_items");
    assert!(records > 100, "{records}");
}

#[test]
fn a_restore_into_a_running_node_keeps_newer_records() {
    let mut fixture = BackupTest::start(&["-t", "2"]);
    fixture.fill(0..500, 1);
    fixture.backup("whole", &[]);
    let mut connection = fixture.node.connect();
    assert_eq!(connection.ask("set key1 9 0 5\r\nnewer"), "STORED");
    fixture.model.insert("key1".into(), (9, "newer".into()));
    assert_eq!(connection.ask("delete key2"), "DELETED");
    let output = fixture.restore(&["whole"]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    check(&fixture.node, &fixture.model);
}

#[test]
fn an_incremental_backup_continues_a_full_one() {
    let mut fixture = BackupTest::start(&["-t", "2", "--log-changes"]);
    fixture.fill(0..1_000, 1);
    fixture.backup("whole", &[]);
    fixture.fill(900..1_100, 2);
    let mut connection = fixture.node.connect();
    for key in 0..50 {
        assert_eq!(connection.ask(&format!("delete key{key}")), "DELETED");
        fixture.model.remove(&format!("key{key}"));
    }
    assert_eq!(connection.ask("touch key60 0"), "TOUCHED");
    assert_eq!(connection.ask("touch key61 -1"), "TOUCHED");
    fixture.model.remove("key61");
    let base = fixture.path("whole");
    let since = |path: &Path| ["--since".to_owned(), path.to_str().expect("UTF-8").to_owned()];
    let [flag, path] = since(&base);
    let first = fixture.backup("first", &[&flag, &path]);
    let records = first["records"].as_u64().expect("a number");
    assert!((250..400).contains(&records), "{records} records, not only the changed ones");
    fixture.fill(2_000..2_010, 3);
    let [flag, path] = since(&fixture.path("first"));
    fixture.backup("second", &[&flag, &path]);
    let files = ["whole", "first", "second"].map(|name| fixture.path(name));
    let all: Vec<&Path> = files.iter().map(PathBuf::as_path).collect();
    for workers in ["1", "2", "3"] {
        let server = start_from_backups(&all, &["-t", workers]);
        check_values(&server, &fixture.model);
        let mut connection = server.connect();
        (0..50).for_each(|key| {
            assert_eq!(fetch(&mut connection, &format!("key{key}")), None, "deleted")
        });
        assert_eq!(fetch(&mut connection, "key61"), None, "it has expired");
    }
    for wrong in [&all[1..], &all[2..], &[all[0], all[2]][..], &[all[1], all[0]][..]] {
        let mut flags = vec!["-p", "0", "-t", "1"];
        wrong.iter().for_each(|file| flags.extend(["--restore", file.to_str().expect("UTF-8")]));
        let output = run_ringcached(&flags);
        assert!(text(&output.stderr).contains("restore backup"), "{}", text(&output.stderr));
    }
    // A restarted cache, and a node without a log.
    for (flags, reason) in
        [(&["--log-changes", "-t", "2"][..], "another history"), (&[], "--log-changes")]
    {
        let other = Server::ringcached(flags);
        let [flag, path] = since(&base);
        let target = fixture.path("other");
        let output = other.ringctl(&["backup", target.to_str().expect("UTF-8"), &flag, &path]);
        assert!(text(&output.stderr).contains(reason), "{}", text(&output.stderr));
        assert!(!target.exists());
    }
}

#[test]
fn a_flush_between_two_backups_is_restored() {
    let mut fixture = BackupTest::start(&["-t", "2", "--log-changes"]);
    fixture.fill(0..300, 1);
    fixture.backup("whole", &[]);
    assert_eq!(fixture.node.connect().ask("flush_all"), "OK");
    fixture.model.clear();
    fixture.fill(100..110, 2);
    let whole = fixture.path("whole");
    fixture.backup("changes", &["--since", whole.to_str().expect("UTF-8")]);
    let server = start_from_backups(&[&whole, &fixture.path("changes")], &["-t", "3"]);
    let mut connection = server.connect();
    assert_eq!(fetch(&mut connection, "key1"), None);
    assert_eq!(fetch(&mut connection, "key105").as_ref(), fixture.model.get("key105"));
}

/// Only the second backup has the delayed flush, which also expires the records of the first one.
#[test]
fn a_delayed_flush_applies_to_all_restored_backups() {
    let fixture = BackupTest::start(&["-t", "2", "--log-changes"]);
    let mut connection = fixture.node.connect();
    for key in ["old", "touched"] {
        assert_eq!(connection.ask(&format!("set {key} 0 0 1\r\nx")), "STORED");
    }
    fixture.backup("whole", &[]);
    assert_eq!(connection.ask("flush_all 1000"), "OK");
    assert_eq!(connection.ask("touch touched 5000"), "TOUCHED");
    assert_eq!(connection.ask("set new 0 0 1\r\nx"), "STORED");
    let whole = fixture.path("whole");
    fixture.backup("changes", &["--since", whole.to_str().expect("UTF-8")]);
    let server = start_from_backups(&[&whole, &fixture.path("changes")], &["-t", "3"]);
    for key in ["old", "touched", "new"] {
        let reply = server.connect().ask(&format!("mg {key} t"));
        let ttl = reply.strip_prefix("HD t").and_then(|ttl| ttl.parse::<i32>().ok());
        assert!(ttl.is_some_and(|ttl| (500..=1000).contains(&ttl)), "{key}: {reply}");
    }
}

/// Every kind of damage: a start is refused with file, position and reason. A running node refuses
/// the file too, and does not change.
#[test]
fn a_damaged_backup_is_refused_with_the_offset() {
    let mut fixture = BackupTest::start(&["-t", "2"]);
    fixture.fill(0..1_200, 1);
    let records = fixture.backup("whole", &[])["records"].as_u64().expect("a number");
    let whole = fs::read(fixture.path("whole")).expect("the file exists");
    let other = Server::ringcached(&[]);
    let refused = |name: &str, bytes: &[u8], reason: &str| {
        let path = fixture.path(name);
        fs::write(&path, bytes).expect("writable");
        let output =
            run_ringcached(&["-p", "0", "-t", "1", "--restore", path.to_str().expect("UTF-8")]);
        let error = text(&output.stderr);
        assert_eq!(output.status.code(), Some(71), "{name}: {error}");
        assert!(error.contains(reason) && error.contains(name), "{name}: {error}");
        let live = other.ringctl(&["restore", path.to_str().expect("UTF-8")]);
        assert_eq!(live.status.code(), Some(1));
        assert!(text(&live.stderr).contains(reason), "{}", text(&live.stderr));
    };
    refused("foreign", b"a text file that has nothing to do with it", "not a backup of Ringcache");
    refused("empty", b"", "not a backup of Ringcache");
    let mut newer = whole.clone();
    newer[8] = 9;
    refused("newer", &newer, "written in format 9; this version reads up to 1");
    for (name, cut) in
        [("cut-header", 60), ("cut-head", 100), ("cut-block", whole.len() / 2), ("cut-end", 1)]
    {
        refused(name, &whole[..if cut == 1 { whole.len() - 1 } else { cut }], "damaged at byte ");
    }
    refused(
        "longer",
        &[&whole[..], b"x"].concat(),
        &format!("damaged at byte {}: bytes follow", whole.len()),
    );
    for offset in (0..20).map(|part| whole.len() / 20 * part + 17) {
        let mut flipped = whole.clone();
        flipped[offset] ^= 0x10;
        refused("flipped", &flipped, "damaged at byte ");
    }
    assert_eq!(other.stat_number("curr_items"), 0, "no record was loaded");
    salvage(&fixture, &other, &whole, records);
}

/// Intact records are restored, and the damage is reported.
fn salvage(fixture: &BackupTest, other: &Server, whole: &[u8], records: u64) {
    let mut damaged = whole.to_vec();
    damaged[whole.len() / 2] ^= 1;
    // Also a large region, including headers of blocks.
    damaged[whole.len() / 4..whole.len() / 4 + 100_000].fill(0);
    let path = fixture.path("salvaged");
    fs::write(&path, &damaged).expect("writable");
    let output = other.ringctl(&["--json", "restore", "--salvage", path.to_str().expect("UTF-8")]);
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let applied = result["applied"].as_u64().expect("a number");
    assert!(applied > records / 2 && applied < records, "{result}");
    assert!(result["damaged_places"].as_u64() >= Some(2), "{result}");
    assert!(
        result["damage"][0].as_str().expect("a reason").contains("damaged at byte "),
        "{result}"
    );
    let mut connection = other.connect();
    let mut found = 0;
    for (key, expected) in &fixture.model {
        if let Some(value) = fetch(&mut connection, key) {
            assert_eq!(&value, expected, "{key}");
            found += 1;
        }
    }
    assert_eq!(found, applied);
    let start = start_from_backups(&[&path], &["--salvage"]);
    assert_eq!(start.stat_number("curr_items"), applied);
    assert!(start.stderr().contains("damaged at byte"), "{}", start.stderr());
}

#[test]
fn a_full_disk_does_not_harm_the_earlier_backup() {
    let mut fixture = BackupTest::start(&["-t", "1"]);
    fixture.fill(0..200, 1);
    fixture.backup("file", &[]);
    let before = fs::read(fixture.path("file")).expect("the file exists");
    fixture.fill(200..3_000, 2);
    let pid = fixture.node.pid().to_string();
    let limited = Command::new("prlimit").args(["--pid", &pid, "--fsize=300000:"]).status();
    assert!(limited.expect("util-linux is installed").success());
    let path = fixture.path("file");
    let output = fixture.node.ringctl(&["backup", path.to_str().expect("UTF-8")]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("File too large"), "{}", text(&output.stderr));
    assert_eq!(fs::read(&path).expect("the file exists"), before);
    assert_eq!(
        fs::read_dir(fixture.directory.path()).expect("readable").count(),
        1,
        "no temporary file remains"
    );
    check(&fixture.node, &fixture.model);
    let nowhere = fixture.path("no/such/directory");
    let output = fixture.node.ringctl(&["backup", nowhere.to_str().expect("UTF-8")]);
    assert!(text(&output.stderr).contains("No such file or directory"), "{}", text(&output.stderr));
}

#[test]
fn a_file_that_is_no_backup_is_not_replaced() {
    let fixture = BackupTest::start(&[]);
    let path = fixture.path("notes");
    fs::write(&path, "not to be lost").expect("writable");
    for target in [path.as_path(), fixture.directory.path(), Path::new("/dev/null")] {
        let output = fixture.node.ringctl(&["backup", target.to_str().expect("UTF-8")]);
        assert!(text(&output.stderr).contains("and is not replaced"), "{}", text(&output.stderr));
    }
    assert_eq!(fs::read_to_string(&path).expect("the file exists"), "not to be lost");
}

/// Kills servers at random moments of a backup and of a restore. `RINGCACHE_KILLS` sets the number
/// of kills.
#[test]
fn a_killed_server_never_leaves_a_wrong_backup() {
    let kills: u64 =
        std::env::var("RINGCACHE_KILLS").map_or(6, |kills| kills.parse().expect("a number"));
    let (mut finished, mut leftovers) = (0, 0);
    for kill in 0..kills {
        let mut fixture = BackupTest::start(&["-t", "2", "-m", "256"]);
        fixture.fill(0..4_000, kill as u32);
        let path = fixture.path("file");
        let started = Instant::now();
        fixture.backup("file", &[]);
        let took = started.elapsed();
        let mut child = Command::new(ringctl_path())
            .arg("--socket")
            .arg(fixture.node.admin.socket())
            .args(["backup", path.to_str().expect("UTF-8")])
            .stderr(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("ringctl was built");
        std::thread::sleep(took * ((kill * 37 + 11) % 100) as u32 / 80);
        fixture.node.signal("KILL");
        fixture.node.wait();
        finished += u32::from(child.wait().expect("the process exits").success());
        // Either the earlier file or the later one. Both are complete.
        check(&start_from_backups(&[&path], &["-t", "1", "-m", "256"]), &fixture.model);
        let files = fs::read_dir(fixture.directory.path())
            .expect("readable")
            .map(|found| found.expect("readable").path());
        for leftover in files.filter(|found| *found != path) {
            leftovers += 1;
            let other = Server::ringcached(&["-m", "256"]);
            let output = other.ringctl(&["restore", leftover.to_str().expect("UTF-8")]);
            let error = text(&output.stderr);
            match output.status.success() {
                // The file was complete, but not renamed yet.
                true => check(&other, &fixture.model),
                false => assert!(
                    error.contains("damaged at") || error.contains("not a backup"),
                    "{error}"
                ),
            }
        }
        kill_a_restore(&path, &fixture.model, Duration::from_millis(kill * 13 % 60));
    }
    eprintln!(
        "{kills} kills: {finished} backups had finished, {leftovers} temporary files remained"
    );
}

fn kill_a_restore(path: &Path, model: &Model, after: Duration) {
    let before = fs::read(path).expect("the file exists");
    let mut server = ringcached_command()
        .args(["-l", "127.0.0.1", "-p", "-1", "-m", "256", "--admin-socket", "off", "--restore"])
        .arg(path)
        .stderr(Stdio::null())
        .spawn()
        .expect("the program was built");
    std::thread::sleep(after);
    server.kill().expect("the process is running");
    server.wait().expect("the process exits");
    assert_eq!(fs::read(path).expect("the file exists"), before, "the file is unchanged");
    check(&start_from_backups(&[path], &["-t", "2", "-m", "256"]), model);
}
