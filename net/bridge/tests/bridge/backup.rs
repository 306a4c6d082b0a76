//! `backup`, `verify` and `restore`. `backup/format-1` is a backup of three nodes that every later
//! version must restore: never change it.

mod bad_input;
mod daily;
mod quirks;
mod store;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringcache_test_support::documents::document;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};

use crate::harness::{Bridge, Node, example, namespace, noise, wait_for};

const SECRET: [&str; 2] = ["--replication-secret", "secret"];

/// The bridge with these words as arguments, and without the keys or proxies of this machine.
fn command(line: &str) -> Command {
    let mut command = Bridge::command();
    command.env_clear().args(line.split_whitespace());
    command
}

/// Runs a command that must exit with `code`, and print `text`.
#[track_caller]
pub fn expect_of(folder: &Directory, command: Command, code: i32, text: &str) {
    let mut process = Process::spawn(folder.path(), command);
    assert_eq!(process.wait().code(), Some(code));
    assert!(process.log().contains(text), "`{text}` is not in the output");
}

#[track_caller]
fn expect(folder: &Directory, line: &str, code: i32, text: &str) {
    expect_of(folder, command(line), code, text);
}

/// Starts a node whose secret is in the file `secret`.
fn source_node(folder: &Directory, flags: &[&str]) -> Node {
    folder.write_secret("secret", "the secret of a single node");
    Node::start(folder, &[&SECRET, flags].concat())
}

fn backup_of(node: &Node, destination: &str) -> String {
    format!("backup {destination} --nodes {} --secret secret", node.link_address())
}

/// Stores the keys `PREFIX0` and so on.
fn fill(node: &Node, prefix: &str, records: u64, bytes: usize) {
    let (mut client, value) = (node.connect(), noise(records, bytes + records as usize * 8));
    for number in 0..records as usize {
        let start = format!("ms {prefix}{number} {bytes} q\r\n");
        let value: Vec<u8> = match bytes {
            ..100_000 => noise(number as u64, bytes),
            _ => value[number * 8..][..bytes].into(),
        };
        client.send([start.as_bytes(), &value, b"\r\n"].concat());
    }
    assert_eq!(client.ask("mn"), "MN");
}

/// The reply line with flags and CAS unique, and the value.
fn record(client: &mut Connection, key: &[u8]) -> (String, Option<Vec<u8>>) {
    let key = match key.iter().all(u8::is_ascii_graphic) {
        true => String::from_utf8_lossy(key).into_owned(),
        false => format!("{} b", STANDARD.encode(key)),
    };
    let line = client.ask(&format!("mg {key} v f c"));
    let value = client.value(&line);
    (line, value)
}

fn item_count(node: &Node) -> u64 {
    let mut client = node.connect();
    client.send(b"stats\r\n");
    loop {
        if let Some(count) = client.try_receive_line().unwrap().strip_prefix("STAT curr_items ") {
            return count.parse().unwrap();
        }
    }
}

/// The files of a folder, in the order of their names.
fn files_in(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()));
    files.sort();
    files
}

#[test]
fn the_three_commands_of_the_page_run_as_written() {
    let folder = Directory::create();
    folder.write("hosts", "127.0.0.1 old\n127.0.0.2 new\n");
    folder.write_secret("secret", "a secret that only these tests use");
    let setup = "ip link set lo up; mount --bind hosts /etc/hosts";
    let Some(mut shell) = namespace(&folder, &["--net"], setup) else { return };
    let session = example("backups.md", "Backups", "console");
    let commands =
        Vec::from_iter(session.lines().filter_map(|it| it.strip_prefix("$ "))).join("\n");
    assert_eq!(commands.lines().count(), 3);
    let script = format!(
        r#"ask() {{ (exec 3<>/dev/tcp/$1/11211; printf "$2\r\nquit\r\n" >&3; cat <&3); }}
        for port in 211 311 411; do
            ringcached -l 127.0.0.1 -t 1 -p 11$port --admin-socket $PWD/$port.socket \
                --replication-secret secret --cluster-dir $port \
                --cluster 127.0.0.1:12211,127.0.0.1:12311,127.0.0.1:12411 &
        done
        ringcached -l 127.0.0.2 -t 1 --admin-socket off &
        for key in $(seq 20); do
            until ask old "set $key 0 0 3\r\nAda" | grep STORED; do sleep 0.1; done
        done
        {commands}
        [ $(ask new "get $(seq -s ' ' 20)" | grep -c Ada) = 20 ]"#
    );
    shell.args(["bash", "-ec", &script]);
    expect_of(&folder, shell, 0, "20 records stored");
}

#[test]
fn a_cluster_is_restored_into_another_one() {
    let (folder, other) = (Directory::create(), Directory::create());
    let old = Node::cluster(&folder, &["-I", "4m"]);
    let new = Node::cluster_with_secret(&other, "a different secret for this one", &["-I", "4m"]);
    let (mut from, mut to, address) = (old[0].connect(), new[1].connect(), new[0].address());
    fill(&old[1], "key", 3000, 1000);
    let odd: [(&[u8], usize); 4] =
        [(b"a b\r\n\0\xff", 5), (b"empty", 0), (b"mebibyte", 1 << 20), (b"large", 3 << 20)];
    for (key, bytes) in odd {
        let start = format!("ms {} {bytes} b F4294967295 T5000\r\n", STANDARD.encode(key));
        from.send([start.as_bytes(), &noise(1, bytes), b"\r\n"].concat());
        assert_eq!(from.receive_line(), "HD");
    }
    let backup = backup_of(&old[2], "saved");
    expect(&folder, &format!("{backup} --part 2/2"), 0, "share 2/2 is saved");
    expect(&folder, "verify saved", 1, "the backup is unfinished");
    expect(&folder, &format!("{backup} --part 1/2"), 0, "is complete: 3004 records");
    let manifest = fs::read_to_string(folder.path().join("saved/manifest.json")).unwrap();
    assert!(manifest.contains("replication-mode") && !manifest.contains("these tests"));
    let (verify, restore) =
        (format!("verify saved --against {address}"), format!("restore saved --to {address}"));
    expect(&folder, &verify, 3, "3004 missing");

    // A flush that is later than the backup does not cover the restored records.
    fill(&new[0], "flushed", 100, 10);
    assert_eq!(to.ask("flush_all"), "OK");
    expect(&folder, &format!("{restore} --part 1/2"), 0, "is restored");
    expect(&folder, &verify, 3, "missing or different");
    expect(&folder, &format!("{restore} --part 2/2"), 1, "the cache is not empty");
    expect(&folder, &format!("{restore} --part 2/2 --merge"), 0, " 0 there already");
    expect(&folder, &verify, 0, "3004 equal");
    let keys = (0..3000).step_by(7).map(|number| format!("key{number}").into_bytes());
    for key in keys.chain(odd.map(|(key, _)| key.to_vec())) {
        assert!(record(&mut to, &key) == record(&mut from, &key), "{}", key.escape_ascii());
    }
    let ttl: u32 = to.ask("mg large t").strip_prefix("HD t").unwrap().parse().unwrap();
    assert!((4000..=5001).contains(&ttl) && to.ask("mg key0 t") == "HD t-1");

    to.set("key1", "newer");
    assert_eq!(to.ask("md key2"), "HD");
    assert_eq!(to.ask("ms key3 5 E1\r\nolder"), "HD");
    assert_eq!(to.ask("mg key4 T100"), "HD");
    expect(
        &folder,
        &verify,
        3,
        "1 with another expiry, 1 newer, 0 expired, 1 missing, 1 different",
    );
    expect(&folder, &format!("{restore} --merge"), 0, "2 records stored, 3002 there already");
    assert_eq!(to.get("key1").unwrap(), "newer");
    assert!(record(&mut to, b"key3") == record(&mut from, b"key3"));
}

#[test]
fn the_first_format_is_restored() {
    let folder = Directory::create();
    let node = Node::start(&folder, &[]);
    let saved = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/bridge/backup/format-1");
    let mut restore = command(&format!("restore --to {}", node.address()));
    restore.arg(saved);
    expect_of(&folder, restore, 0, "30 records stored, 0 there already, 1 expired");
    let mut client = node.connect();
    for number in 0..30 {
        let (line, value) = record(&mut client, format!("key{number}").as_bytes());
        assert!(line.contains(&format!(" f{number} ")), "{line}");
        assert_eq!(value.unwrap(), format!("value {number};").repeat(20).as_bytes());
    }
}

#[test]
fn files_of_earlier_releases_are_restored() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released");
    for (release, file) in [("15589c2", "full"), ("15589c2", "full-lz4"), ("52dbbb8b", "full-lz4")]
    {
        let folder = Directory::create();
        let [_, _, list] = [file, "changes", "full.records"].map(|name| {
            let packed = fs::File::open(released.join(format!("{release}/backups/{name}.gz")));
            let mut bytes = Vec::new();
            flate2::read::GzDecoder::new(packed.unwrap()).read_to_end(&mut bytes).unwrap();
            folder.write(name, bytes)
        });
        let node = Node::start(&folder, &["-I", "4m"]);
        let restore = format!("restore --to {} {file}", node.address());
        expect(&folder, &format!("{restore} changes"), 1, "need `ringctl restore`");
        expect(&folder, &restore, 0, "is restored");
        let (list, mut client, mut present) =
            (fs::read_to_string(list).unwrap(), node.connect(), 0);
        let (time, lines) = list.split_once('\n').unwrap();
        let age = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64
            - time.parse::<i64>().unwrap();
        for line in lines.lines() {
            let words = Vec::from_iter(line.split(' '));
            let (reply, value) = record(&mut client, words[0].as_bytes());
            let [_, flags, cas, ttl, bytes, pattern] = words[..] else {
                assert_eq!(reply, "EN", "{line}");
                continue;
            };
            if ttl == "-1" || ttl.parse::<i64>().unwrap() > age + 600 {
                assert_eq!(reply, format!("VA {bytes} f{flags} c{cas}"));
                let expected = pattern.bytes().cycle().take(bytes.parse().unwrap());
                assert!(value.unwrap().into_iter().eq(expected), "{line}");
                present += 1;
            }
        }
        assert!(present > 10, "{release}: {present}");
    }
}

#[test]
fn nodes_may_need_certificates_and_a_login_or_nothing() {
    let folder = Directory::create();
    crate::harness::write_certificate(&folder);
    folder.write_secret("users", "ada:a,b\n");
    let words = |flags: &'static str| Vec::from_iter(flags.split_whitespace());
    let tls = "--replication-tls-cert cert.pem --replication-tls-key key.pem \
        --replication-tls-ca cert.pem";
    let [open, secured] = [Node::start(&folder, &[]), Node::start(&folder, &words(tls))];
    let login = "-Y users -Z -o ssl_chain_cert=cert.pem,ssl_key=key.pem";
    let target = source_node(&folder, &words(login));
    for (name, node, flags) in
        [("a", &open, ""), ("b", &secured, "--ca cert.pem --cert cert.pem --key key.pem")]
    {
        fill(node, name, 10, 10);
        let backup = format!("backup {name} --nodes {} {flags}", node.link_address());
        expect(&folder, &backup, 0, "10 records");
        let to = format!("@{} --ca cert.pem", target.address());
        expect(&folder, &format!("restore {name} --merge --to ada:b{to}"), 1, "login refused");
        expect(
            &folder,
            &format!("restore {name} --merge --to ada:a,b{to}"),
            0,
            "10 records stored",
        );
        expect(&folder, &format!("verify {name} --against ada:a,b{to}"), 0, "10 equal");
    }
}

#[test]
fn keys_that_only_the_binary_protocol_can_name_are_restored() {
    let (folder, key) = (Directory::create(), [b' '; 250]);
    let (old, new) = (source_node(&folder, &[]), Node::start(&folder, &[]));
    // Returns the status and the body of the reply.
    let request = |node: &Node, opcode: u8, extras: &[u8], value: &[u8]| {
        let bytes = ((extras.len() + key.len() + value.len()) as u32).to_be_bytes();
        let start = [0x80, opcode, 0, 250, extras.len() as u8, 0, 0, 0];
        let mut socket = TcpStream::connect(("127.0.0.1", node.port())).unwrap();
        socket.write_all(&[&start[..], &bytes, &[0; 12], extras, &key, value].concat()).unwrap();
        let (mut header, mut body) = ([0; 24], Vec::new());
        socket.read_exact(&mut header).unwrap();
        socket.take(header[11].into()).read_to_end(&mut body).unwrap();
        (header[7], body)
    };
    assert_eq!(request(&old, 1, &[0, 0, 0, 7, 0, 0, 9, 0], b"Ada").0, 0);
    old.connect().set("plain", "value");
    expect(&folder, &backup_of(&old, "saved"), 0, "2 records");
    expect(&folder, &format!("restore saved --to {}", new.address()), 0, "2 records stored");
    assert_eq!(request(&new, 0, &[], &[]), (0, b"\0\0\0\x07Ada".into()));
    expect(&folder, &format!("verify saved --against {}", new.address()), 0, "2 equal");
    let text_only = Node::start(&folder, &["-B", "ascii"]);
    expect(&folder, &format!("restore saved --to {}", text_only.address()), 1, "1 were left out");
    assert_eq!(item_count(&text_only), 1);
}

#[test]
fn a_migration_saves_the_new_cache_first() {
    let folder = Directory::create();
    let (old, new) = (Node::start(&folder, &[]), source_node(&folder, &[]));
    fill(&new, "own", 7, 10);
    let (from, to, nodes) = (old.address(), new.address(), new.link_address());
    let migrate = format!("migrate --once --from {from} --to {to} --backup saved --secret secret");
    for (key, code, text) in [("first", 0, "complete: 7 records"), ("second", 1, "already holds")] {
        old.connect().set(key, "value");
        expect(&folder, &format!("{migrate} --backup-nodes {nodes}"), code, text);
        assert_eq!(new.connect().get(key).is_some(), code == 0);
    }
}

#[test]
fn large_records_are_in_memory_one_at_a_time() {
    let (folder, flags) = (Directory::create(), ["-m", "1024", "-I", "32m"]);
    let (old, new) = (source_node(&folder, &flags), Node::start(&folder, &flags));
    fill(&old, "key", 8, 24 << 20);
    let backup = backup_of(&old, "saved --no-compress");
    for line in [backup, format!("restore saved --to {}", new.address())] {
        let (mut bridge, mut peak) = (Process::spawn(folder.path(), command(&line)), 0);
        wait_for("the bridge", || {
            peak = bridge.peak_mib().unwrap_or(peak);
            !bridge.is_running()
        });
        assert!(bridge.wait().success() && peak < 110, "{line}: {peak} MiB");
    }
    assert_eq!(item_count(&new), 8);
}

#[test]
fn a_compressing_cache_takes_a_backup_that_is_larger_than_its_memory() {
    let folder = Directory::create();
    let old = source_node(&folder, &[]);
    let mut client = old.connect();
    (0..20_000).for_each(|number| client.set(&format!("k{number}"), document(0, number, 1_200)));
    expect(&folder, &backup_of(&old, "saved"), 0, "is complete");
    let start = || Node::start(&folder, &["-m", "16", "-t", "2", "--compress"]);
    let new = start();
    expect(&folder, &format!("restore saved --to {}", new.address()), 0, "20000 records stored");
    assert_eq!(item_count(&new), 20_000);

    fill(&old, "noise", 2_000, 10_000);
    expect(&folder, &backup_of(&old, "larger"), 0, "is complete");
    let new = start();
    expect(&folder, &format!("restore larger --to {}", new.address()), 1, "too small, and evicted");
}
