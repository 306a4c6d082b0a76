//! Every kind of checkpoint of release 52dbbb8b is resumed, and one of another format is refused.

use std::fs::{self, File};
use std::io::Read;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flate2::read::GzDecoder;
use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};

use super::released;
use crate::harness::{Bridge, Database, Node, wait_for};

/// The modification time of the imported file, which is part of the checkpoint.
const IMPORT_MTIME: Duration = Duration::from_secs(1_700_000_000);

fn fixture(name: &str) -> Vec<u8> {
    fs::read(released("52dbbb8b").join(name)).unwrap()
}

fn unpacked(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    GzDecoder::new(&fixture(name)[..]).read_to_end(&mut bytes).unwrap();
    bytes
}

/// A folder with the checkpoint of a pipeline. Exports name their file by its absolute path, which
/// was in `/mnt`.
fn folder_with_checkpoint(name: &str) -> Directory {
    let folder = Directory::create();
    let checkpoint = String::from_utf8(fixture(&format!("bridge/{name}.json"))).unwrap();
    let own = fs::canonicalize(folder.path()).unwrap();
    fs::create_dir(own.join(format!("{name}.state"))).unwrap();
    let checkpoint = checkpoint.replace("/mnt", own.to_str().unwrap());
    folder.write(&format!("{name}.state/{name}.json"), checkpoint);
    folder
}

/// Runs the pipeline, but skips the bad input that had stopped it.
fn resume(folder: &Directory, name: &str, variables: &[(&str, &str)]) -> Bridge {
    let config = String::from_utf8(fixture(&format!("bridge/{name}.toml"))).unwrap();
    let config = config.replacen("]\n", "]\non_error = 'skip'\n", 1);
    let mut command = Bridge::command();
    command.arg("run").arg(folder.write(&format!("{name}.toml"), config));
    command.envs(variables.iter().copied());
    Bridge { process: Process::spawn(folder.path(), command) }
}

/// The keys in an exported CSV file, in ascending order.
fn exported_keys(folder: &Directory, name: &str) -> Vec<u32> {
    let text = fs::read_to_string(folder.path().join(name)).unwrap();
    let keys = text.lines().skip(1).map(|line| line.split(',').nth(1).unwrap().parse().unwrap());
    let mut keys: Vec<u32> = keys.collect();
    keys.sort_unstable();
    keys
}

/// Restores the unfinished export, with a torn line after the checkpoint.
fn write_partial(folder: &Directory, name: &str) {
    let name = format!("{name}.csv.partial");
    folder.write(&name, [&unpacked(&format!("bridge/{name}.gz"))[..], b"set,12"].concat());
}

#[test]
fn an_import_and_its_export_continue_within_their_files() {
    let folder = folder_with_checkpoint("import");
    let rows = folder.write("rows.jsonl.gz", fixture("bridge/rows.jsonl.gz"));
    File::open(rows).unwrap().set_modified(UNIX_EPOCH + IMPORT_MTIME).unwrap();
    write_partial(&folder, "import");
    let log = resume(&folder, "import", &[]).succeeds();
    assert!(log.contains(": 913 changes"), "the first 4,096 rows are not read again: {log}");
    let expected: Vec<u32> = (1..=5_010).filter(|id| *id != 5_000).collect();
    assert_eq!(exported_keys(&folder, "import.csv"), expected);
}

#[test]
fn a_load_continues_with_its_remaining_ranges() {
    let folder = folder_with_checkpoint("load");
    folder.write("empty.sqlite", "");
    write_partial(&folder, "load");
    let log = resume(&folder, "load", &[]).succeeds();
    assert!(log.contains(": 4 changes"), "the first range is not read again: {log}");
    assert_eq!(exported_keys(&folder, "load.csv"), [1, 2, 3, 4, 5, 6, 7, 8, 10]);
}

/// The checkpoints of Kafka and RabbitMQ have this form too, because the broker has the position.
#[test]
fn a_checkpoint_without_a_position_of_the_source_is_resumed() {
    let folder = folder_with_checkpoint("start");
    folder.write("start.jsonl", "{\"id\":1}\n");
    assert!(resume(&folder, "start", &[]).succeeds().contains("resuming at the checkpoint"));
    assert_eq!(exported_keys(&folder, "start.csv"), [1]);
}

/// The source is the node that the bridge had followed, with its memory file.
#[test]
fn a_subscription_continues_without_a_copy() {
    let folder = folder_with_checkpoint("cache");
    folder.write_secret("memory", "");
    folder.write("memory", unpacked("primary/memory.gz"));
    folder.write("memory.meta", fixture("primary/memory.meta"));
    let records = String::from_utf8(unpacked("primary/records.gz")).unwrap();
    let written: i64 = records.lines().next().unwrap().parse().unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed();
    let (port, link) = (free_port(), free_port());
    let mut command = std::process::Command::new(Bridge::program().with_file_name("ringcached"));
    let flags = "-v -l 127.0.0.1 -t 2 -m 8 -e memory -o relaxed_privileges --admin-socket off";
    command.args(format!("{flags} -p {port} --replication-port {link}").split(' '));
    command.env("RINGCACHE_CLOCK_AHEAD", (written - now).to_string());
    let mut source = Process::spawn(folder.path(), command);
    source.wait_for_log("serving workers");
    let target = Node::start(&folder, &[]);

    let mut client = Connection::to_port(port);
    client.set("new", "value");
    let variables =
        [("NODE", &*format!("127.0.0.1:{link}")), ("CACHE", &target.address().to_string())];
    let _bridge = resume(&folder, "cache", &variables).running();
    let mut copy = target.connect();
    wait_for("the new record", || copy.get("new").is_some());
    assert!(client.get("small3").is_some());
    assert_eq!(copy.get("small3"), None, "it was delivered before the checkpoint");
}

#[test]
fn a_follower_of_postgres_insists_on_its_slot() {
    let Some(database) = Database::postgres() else { return };
    database.query("SET ROLE app; CREATE TABLE users (id int PRIMARY KEY); RESET ROLE");
    let folder = folder_with_checkpoint("postgres");
    let node = Node::start(&folder, &[]);
    let variables = [("DATABASE", &*database.url), ("CACHE", &node.address().to_string())];
    resume(&folder, "postgres", &variables).fails_with("'ringcache_postgres' is lost");

    database.query("SELECT pg_create_logical_replication_slot('ringcache_postgres', 'pgoutput')");
    let mut client = node.connect();
    client.set("user:1", "stale");
    database.query("INSERT INTO users VALUES (1)");
    let _bridge = resume(&folder, "postgres", &variables).running();
    wait_for("the change before the start", || client.get("user:1").is_none());
}

#[test]
fn a_checkpoint_of_another_format_is_refused_and_preserved() {
    let known = String::from_utf8(fixture("bridge/start.json")).unwrap();
    for (bytes, message) in [
        (known.replacen('{', "{\"format\":2,", 1), "format 2, but this version reads format 1"),
        (known.replacen('{', "{\"epoch\":2,", 1), "`epoch`"),
        ("null".to_owned(), "this version reads format 1"),
        ("RINGSTATE".to_owned(), "this version reads format 1"),
    ] {
        let folder = folder_with_checkpoint("start");
        folder.write("start.jsonl", "{\"id\":1}\n");
        let files = ["start.state/start.json", "start.csv.partial"];
        let paths = files.map(|name| folder.write(name, &bytes));
        resume(&folder, "start", &[]).fails_with(message);
        paths.iter().for_each(|path| assert_eq!(fs::read_to_string(path).unwrap(), bytes));
    }
}
