//! Imports and exports of files in every format, including damaged files and kills.

use std::fs;
use std::time::Duration;

use ringcache_test_support::server::Directory;

use crate::harness::{Bridge, Node, Scenario, campaign, example, millis};

fn import(settings: &str, to: &str) -> String {
    format!("[pipeline.p]\nfrom = {{ type = 'file', {settings} }}\n{to}\n")
}

fn convert(from: &str, to: &str) -> String {
    import(&format!("path = '{from}'"), &format!("to = {{ type = 'file', path = '{to}' }}"))
}

/// An export of the keys 0 to `count`, whose values are their version.
fn numbered_lines(count: usize, version: u64) -> String {
    let rest = format!(r#""value":"{version}","flags":0,"expires":0,"version":"{version}""#);
    (0..count).map(|key| format!("{{\"event\":\"set\",\"key\":\"{key}\",{rest}}}\n")).collect()
}

/// Changes with bytes and numbers that the formats must escape or encode.
const SPECIAL_CASES: &str = concat!(
    r#"{"event":"set","key":"a,\"b","value":"é\r\n\u0000","flags":7,"expires":4000000000}"#,
    "\n",
    r#"{"event":"set","key_base64":"/w==","value_base64":"/wA=","flags":0,"expires":0}"#,
    "\n",
    r#"{"event":"set","key":"007","value":"","flags":0,"expires":0}"#,
    "\n",
    r#"{"event":"delete","key":"k","version":"18446744073709551615","cause":"expired"}"#,
    "\n",
    r#"{"event":"clear","key":""}"#,
    "\n",
);

#[test]
fn every_format_keeps_every_byte() {
    let folder = Directory::create();
    for lines in [
        SPECIAL_CASES.to_owned()
            + &numbered_lines(99, 1).replace("ue\":\"", &format!("ue\":\"{:2000}", "")),
        String::new(),
    ] {
        folder.write("a.jsonl", &lines);
        for step in ["a.jsonl", "b.csv.gz", "c.jsonl.gz", "d.csv", "e.jsonl"].windows(2) {
            Bridge::start(&folder, &convert(step[0], step[1])).succeeds();
        }
        assert_eq!(fs::read_to_string(folder.path().join("e.jsonl")).unwrap(), lines);
    }
}

#[test]
fn templates_map_the_files_of_a_folder() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    fs::create_dir(folder.path().join("in")).unwrap();
    folder.write("in/a.csv", b"id,name\n1,\"A, B\"\n10\n11,\xff\n3,other\n");
    folder.write("in/b.jsonl", b"\xef\xbb\xbf{\"id\": 2}\n\n{\"id\":\"\xff\"}\n{}\n");
    let settings = "path = 'in', key = 'u:{id}', flags = 5, prefixes = ['u:1', 'u:2']";
    let log = Bridge::start(&folder, &(import(settings, &node.as_target()) + "on_error = 'skip'"))
        .succeeds();
    for line in ["csv:3: 1 columns", "csv:4: text is not UTF-8", "l:3: not UTF-8", "l:4: `id` is"] {
        assert!(log.contains(line), "{line} is not in {log}");
    }
    let mut client = node.connect();
    assert_eq!(client.get("u:1").unwrap(), r#"{"id":"1","name":"A, B"}"#);
    assert_eq!(client.get("u:2").unwrap(), r#"{"id": 2}"#);
    assert_eq!((client.ask("mg u:1 f").as_str(), client.get("u:3")), ("HD f5", None));
}

#[test]
fn an_import_resumes_at_its_checkpoint() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    folder.write("a.jsonl", numbered_lines(5000, 1) + "broken\n");
    let config = import("path = 'a.jsonl'", &node.as_target());
    Bridge::start(&folder, &config).fails_with("a.jsonl:5001: invalid JSON");
    Bridge::start(&folder, &convert("a.jsonl", "b.csv")).fails_with("--resume or --restart");
    let log = Bridge::start(&folder, &(config + "on_error = 'skip'")).succeeds();
    assert!(log.contains(": 904 changes"), "{log}");
    assert!(
        node.connect().get_all((0..5000).map(|key| key.to_string())).iter().all(Option::is_some)
    );
}

#[test]
fn the_checkpoint_of_one_file_does_not_truncate_another() {
    let folder = Directory::create();
    folder.write("a.jsonl", "broken");
    let archive = folder.write("c.jsonl", "archive");
    let config = convert("a.jsonl", "b.jsonl").replace("b.jsonl'", "b.jsonl', append = true");
    Bridge::start(&folder, &config).fails_with("invalid JSON");
    let config = config.replace("b.jsonl", "c.jsonl") + "on_error = 'skip'";
    Bridge::start_with(&folder, &config, &["run", "--resume"]).succeeds();
    assert_eq!(fs::read(archive).unwrap(), b"archive");
}

#[test]
fn a_truncated_gzip_file_is_an_error() {
    let folder = Directory::create();
    folder.write("a.jsonl", numbered_lines(100, 1));
    Bridge::start(&folder, &convert("a.jsonl", "b.jsonl.gz")).succeeds();
    let bytes = fs::read(folder.path().join("b.jsonl.gz")).unwrap();
    folder.write("b.jsonl.gz", &bytes[..bytes.len() - 20]);
    Bridge::start(&folder, &convert("b.jsonl.gz", "c.csv")).fails_with("b.jsonl.gz: cannot read");
    assert!(!folder.path().join("c.csv").exists());
}

#[test]
fn an_open_quote_does_not_swallow_the_remaining_rows() {
    let folder = Directory::create();
    for end in ["", "\r", "\n", "\r\n"] {
        folder.write("a.csv", format!("key,value\n1,\"a\"{end}"));
        assert!(
            Bridge::start(&folder, &convert("a.csv", "b.csv")).succeeds().contains(": 1 change")
        );
    }
    folder.write("a.csv", "key,value\n1,\"a\n2,b\n");
    Bridge::start(&folder, &convert("a.csv", "b.csv")).fails_with("row 2: a closing quote");
}

#[test]
fn a_dump_is_imported_with_the_values_of_its_server() {
    let folder = Directory::create();
    let (old, new) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    let mut client = old.connect();
    assert_eq!(client.ask("ms YSBi 1 b F9 T5000\r\nx"), "HD");
    ["gone", "newer"].into_iter().for_each(|key| client.set(key, "old"));
    client.send(b"lru_crawler mgdump all\r\n");
    let dump = [(); 5].map(|()| client.try_receive_line().unwrap());
    folder.write("keys.mgdump", dump.join("\r\n"));
    client.ask("md gone");
    new.connect().set("newer", "new");
    let settings = format!("path = 'keys.mgdump', values_from.servers = ['{}']", old.address());
    Bridge::start(&folder, &import(&settings, &new.as_target())).succeeds();
    let reply = new.connect().ask("mg YSBi b f t");
    assert!((4800..5005).contains(&reply.strip_prefix("HD f9 t").unwrap().parse().unwrap()));
    assert_eq!(["gone", "newer"].map(|key| new.connect().get(key)), [None, Some("new".into())]);
}

#[test]
fn exports_and_backups_restore_the_selected_records() {
    let folder = Directory::create();
    let old = Node::start(&folder, &[]);
    let (mut client, large) = (old.connect(), "x".repeat(500_000));
    assert_eq!(client.ask("ms user:1 1 F9 T5000\r\nx"), "HD");
    ["user:2", "user:3", "other"].into_iter().for_each(|key| client.set(key, &large));
    let export = example("bridge/files.md", "Exporting", "toml");
    Bridge::start(&folder, &export.replace("12211", &old.replication_port.to_string())).succeeds();
    old.control(&["backup", "--compress", folder.path().join("a.backup").to_str().unwrap()]);
    for settings in ["path = 'users.jsonl.gz'", "path = 'a.backup', prefixes = ['user:']"] {
        let new = Node::start(&folder, &[]);
        let mut client = new.connect();
        client.set("user:3", "newer");
        Bridge::start(&folder, &import(settings, &new.as_target())).succeeds();
        let reply = client.ask("mg user:1 f t");
        assert!((4800..5005).contains(&reply.strip_prefix("HD f9 t").unwrap().parse().unwrap()));
        let values = ["user:2", "user:3", "other"].map(|key| client.get(key));
        assert!(values == [Some(large.clone()), Some("newer".into()), None], "{settings}");
    }
}

#[test]
fn damaged_and_incremental_backups_are_refused() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    node.connect().set("key", "value");
    let [full, other] = ["a", "b"].map(|name| format!("{}/{name}.backup", folder.path().display()));
    node.control(&["backup", &full]);
    node.control(&["backup", "--since", &full, &other]);
    let read = || Bridge::start(&folder, &convert("b.backup", "b.csv"));
    read().fails_with("need `ringctl restore`");
    let intact = fs::read(full).unwrap();
    for at in (10..intact.len()).step_by(23) {
        for damaged in [&intact[..at], &[&intact[..at], &[!intact[at]], &intact[at + 1..]].concat()]
        {
            folder.write("b.backup", damaged);
            read().fails_with("damaged at byte");
        }
    }
}

struct Conversion {
    bridge: Option<Bridge>,
    folder: Directory,
}

impl Scenario for Conversion {
    const VICTIMS: &[&str] = &["bridge"];
    const WINDOW: Duration = millis(if cfg!(debug_assertions) { 300 } else { 30 });

    fn produce(&mut self, run: u64) {
        self.folder.write("a.jsonl", numbered_lines(20_000, run));
        self.bridge = Some(Bridge::start(&self.folder, &convert("a.jsonl", "b.jsonl.gz")));
    }

    fn kill(&mut self, _: &str) {
        self.bridge.as_mut().unwrap().restart();
    }

    fn verify(&mut self, run: u64) {
        self.bridge.take().unwrap().succeeds();
        let file = fs::File::open(self.folder.path().join("b.jsonl.gz")).unwrap();
        let lines = std::io::read_to_string(flate2::read::MultiGzDecoder::new(file)).unwrap();
        assert!(lines == numbered_lines(20_000, run));
    }
}

#[test]
fn kills_neither_lose_nor_repeat_a_line() {
    campaign(&mut Conversion { bridge: None, folder: Directory::create() });
}
