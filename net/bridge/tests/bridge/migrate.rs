//! `migrate` from memcached and Redis, and `trial`. `RINGCACHE_MEMCACHED` and `RINGCACHE_REDIS`
//! name other programs, such as Valkey's.

mod fleet;
mod leftovers;
mod memory;
mod trial;

use std::net::TcpStream;
use std::process::Command;
use std::thread::JoinHandle;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};
use rustix::process::Signal;

use crate::harness::rounds::{self, SemiSyncCluster};
use crate::harness::{Bridge, Node, Scenario, campaign, installed, wait_for};

const READY: &str = "ready to switch over";

struct OldServer {
    process: Process,
    port: u16,
    url: String,
    command: fn(&str, Option<u64>) -> String,
}

impl OldServer {
    fn memcached(folder: &Directory) -> Option<Self> {
        Self::memcached_with(folder, "-t 2 -I 4m -m 512")
    }

    /// Servers that drop no events, even if this machine is busy.
    fn fleet(folder: &Directory, count: usize, flags: &str) -> Option<Vec<Self>> {
        let flags = format!("-t 1 -o worker_logbuf_size=8192,watcher_logbuf_size=16384 {flags}");
        (0..count).map(|_| Self::memcached_with(folder, &flags)).collect()
    }

    fn connect(&self) -> Connection {
        Connection::to_port(self.port)
    }

    fn memcached_with(folder: &Directory, flags: &str) -> Option<Self> {
        let program = std::env::var("RINGCACHE_MEMCACHED").unwrap_or("memcached".into());
        let (mut command, port) = (Command::new(installed(&program)?), free_port());
        command.args(format!("-u nobody {flags} -l 127.0.0.1 -p {port}").split(' '));
        let (process, url) =
            (Process::spawn(folder.path(), command), format!("memcached://127.0.0.1:{port}"));
        Some(Self { process, port, url, command: rounds::command }.ready())
    }

    fn redis(folder: &Directory, flags: &str) -> Option<Self> {
        let program = std::env::var("RINGCACHE_REDIS").unwrap_or("redis-server".into());
        let (mut command, port) = (Command::new(installed(&program)?), free_port());
        command.args(format!("--bind 127.0.0.1 --port {port} {flags}").split_whitespace());
        let (process, url) =
            (Process::spawn(folder.path(), command), format!("redis://127.0.0.1:{port}"));
        let command = |key: &str, value: Option<u64>| {
            value.map_or(format!("DEL {key}"), |value| format!("SET {key} {value}"))
        };
        Some(Self { process, port, url, command }.ready())
    }

    fn ready(mut self) -> Self {
        self.process.wait_until_ready(|_| TcpStream::connect(("127.0.0.1", self.port)).is_ok());
        self
    }

    fn write(&self, round: u64) -> JoinHandle<()> {
        rounds::write(self.port, round, self.command)
    }
}

fn migrate(folder: &Directory, from: &str, to: &Node, flags: &str) -> Bridge {
    let mut command = Bridge::command();
    command.args(format!("migrate --from {from} --to {} {flags}", to.address()).split_whitespace());
    Bridge { process: Process::spawn(folder.path(), command) }
}

fn urls(servers: &[OldServer]) -> String {
    Vec::from_iter(servers.iter().map(|server| &*server.url)).join(" ")
}

/// The server to which gomemcache sends a key.
fn home(key: &str, servers: usize) -> usize {
    let mut checksum = flate2::Crc::new();
    checksum.update(key.as_bytes());
    checksum.sum() as usize % servers
}

fn switch_over(mut bridge: Bridge) -> Bridge {
    bridge.process.wait_for_log(READY);
    bridge.process.signal(Signal::INT);
    bridge
}

fn seconds_left(client: &mut Connection, key: &str) -> u32 {
    client.ask(&format!("mg {key} t")).strip_prefix("HD t").unwrap().parse().unwrap()
}

#[test]
fn memcached_is_copied_followed_verified_and_switched_over() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    let nodes = Node::cluster(&folder, &[]);
    let (mut source, mut target) = (Connection::to_port(old.port), nodes[1].connect());
    old.write(1).join().unwrap();
    source.ask("ms 100%ü 1 F7 T5000\r\n1");
    source.set("large", vec![0; 2 << 20]);
    source.set("both", "old");
    ["both", "own"].into_iter().for_each(|key| target.set(key, "new"));
    for client in [&mut source, &mut target] {
        client.set("stale", "1");
        client.ask("md stale I");
    }
    let run = |flags| migrate(&folder, &old.url, &nodes[0], flags);
    run("--dry-run").fails_with("121 keys differ");

    let mut bridge = run("--check-every 3600 --max-value-size 9999999 --leave-behind large-values");
    bridge.process.wait_for_log(READY);
    bridge.process.wait_for_log("skipped key large: the value is too large");
    assert_eq!(target.ask("mg 100%ü f"), "HD f7");
    assert!((4000..=5002).contains(&seconds_left(&mut target, "100%ü")));
    source.set("later", "1");
    wait_for("a change", || target.get("later").is_some());
    run("--verify").fails_with("1 key left behind");
    run("--verify --leave-behind large-values").succeeds();

    // memcached reports neither of these.
    source.ask("incr later 1");
    source.ask("touch 100%ü 900");
    old.write(2).join().unwrap();
    bridge.process.signal(Signal::TERM);
    bridge.succeeds();
    rounds::wait_for_round(&mut target, 2);
    assert!(source.ask("mg stale s").contains('W') && target.ask("mg stale s").contains('W'));
    assert!(seconds_left(&mut target, "100%ü") < 1000);
    assert_eq!(["later", "both", "own"].map(|key| target.get(key).unwrap()), ["2", "new", "new"]);
}

#[test]
fn a_new_cache_that_hides_its_cas_uniques_is_refused() {
    let folder = Directory::create();
    let Some(old) = OldServer::memcached(&folder) else { return };
    old.connect().set("key", "value");
    for flag in ["--small-cas", "-C"] {
        let node = Node::start(&folder, &[flag]);
        migrate(&folder, &old.url, &node, "--once").fails_with(&format!("has {flag}"));
        assert_eq!(node.connect().get("key"), None);
    }
}

#[test]
fn an_old_server_is_refused_as_the_new_cache_under_any_name() {
    const REFUSAL: &str = "is both an old server and the new cache";
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 2, "-m 16") else { return };
    old[0].connect().set("key", "value");
    let mut command = Bridge::command();
    let line = format!("migrate --once --from {} --to localhost:{}", urls(&old), old[1].port);
    command.args(line.split(' '));
    Bridge { process: Process::spawn(folder.path(), command) }.fails_with(REFUSAL);
    assert_eq!(old[1].connect().get("key"), None);
    let nodes = Node::cluster(&folder, &[]);
    let member = format!("memcached://{}", nodes[1].address());
    migrate(&folder, &member, &nodes[0], "--once").fails_with(REFUSAL);
}

#[test]
fn several_memcached_are_refused_as_the_new_cache() {
    let folder = Directory::create();
    let Some(servers) = OldServer::fleet(&folder, 3, "-m 16") else { return };
    servers[0].connect().set("key", "value");
    let mut command = Bridge::command();
    let line = format!("migrate --once --from {} --to {}", servers[0].url, urls(&servers[1..]));
    command.args(line.split(' '));
    let bridge = Bridge { process: Process::spawn(folder.path(), command) };
    bridge.fails_with("name only one memcached");
}

#[test]
fn separate_nodes_are_refused_as_the_new_cache() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 1, "-m 16") else { return };
    old[0].connect().set("key", "value");
    let [one, other] = [(); 2].map(|()| Node::start(&folder, &[]));
    let run =
        |second: String| migrate(&folder, &old[0].url, &one, &format!("--once --to {second}"));
    run(other.address().to_string()).fails_with("are separate caches");
    run(one.address().to_string().replace("127.0.0.1", "localhost")).succeeds();
}

#[test]
fn a_redis_that_cannot_report_changes_is_not_retried() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "--rename-command CLIENT HIDDEN") else { return };
    let node = Node::start(&folder, &[]);
    migrate(&folder, &old.url, &node, "--retry-for 3600").fails_with("(use --once)");
}

/// The address that the cluster announces leads to another cache, as behind a forwarded port.
#[test]
fn the_keys_of_another_cache_are_not_taken_for_copies() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "") else { return };
    let bystander = Node::start(&folder, &[]);
    let hidden = Node::cluster(&folder, &["--advertise-client", &bystander.address().to_string()]);
    hidden[0].wait_until_announced(bystander.port());
    migrate(&folder, &old.url, &hidden[0], "--once --retry-for 0")
        .fails_with("belongs to another cache");
}

#[test]
fn a_touched_copy_outlives_its_original_but_not_a_new_value() {
    let folder = Directory::create();
    let (Some(old), node) = (OldServer::redis(&folder, ""), Node::start(&folder, &[])) else {
        return;
    };
    let (mut source, mut target) = (Connection::to_port(old.port), node.connect());
    let keys = ["expired", "changed", "same", "untouched"];
    keys.iter().for_each(|key| assert_eq!(source.ask(&format!("SET {key} 1 EX 500")), "+OK"));
    migrate(&folder, &old.url, &node, "--once").succeeds();
    keys[..3]
        .iter()
        .for_each(|key| assert_eq!(target.ask(&format!("touch {key} 9000")), "TOUCHED"));
    for command in ["EXPIRE expired 0", "EXPIRE untouched 0", "SET changed 2"] {
        source.ask(command);
    }
    migrate(&folder, &old.url, &node, "--once").succeeds();
    let values = target.get_all(keys.map(String::from));
    assert_eq!(values, [Some("1".into()), Some("2".into()), Some("1".into()), None]);
    assert!(seconds_left(&mut target, "same") > 8000);
}

#[test]
fn redis_is_followed_with_login_and_tls() {
    let (folder, port) = (Directory::create(), free_port());
    crate::harness::write_certificate(&folder);
    let tls = "--tls-cert-file cert.pem --tls-key-file key.pem --tls-auth-clients no";
    let flags = format!("--requirepass p@ss --tls-port {port} {tls}");
    let Some(old) = OldServer::redis(&folder, &flags) else { return };
    let node = Node::start(&folder, &[]);
    let (mut source, mut target) = (Connection::to_port(old.port), node.connect());
    let requests = concat!(
        r#"AUTH p@ss;SELECT 2;SET "a b" "\xff";SET a1 1 EX 5000;"#,
        "SET a2 2;SET a3 3;SET b 1;SETRANGE a4 2000000 x"
    );
    requests.split(';').for_each(|request| assert!(!source.ask(request).starts_with('-')));
    migrate(&folder, &old.url, &node, "").fails_with("check the login");
    let url = format!("rediss://:p%40ss@127.0.0.1:{port}/2");
    let mut bridge = migrate(&folder, &url, &node, "--ca cert.pem --prefix a --check-every 3600");
    bridge.process.wait_for_log("4 copied, 0 updated, 0 deleted, 0 written by others, 1 skipped");
    assert_eq!(target.get_bytes("YSBi b"), Some(vec![0xff]));
    assert!((4000..=5002).contains(&seconds_left(&mut target, "a1")));
    target.set("a3", "of a client");
    "INCR a3;INCR a1;SADD s x;RENAME s a2".split(';').for_each(|request| drop(source.ask(request)));
    wait_for("changes", || target.get("a1").as_deref() == Some("2") && target.get("a2").is_none());
    bridge.process.wait_for_log("skipped key a2: only strings");
    source.ask("FLUSHALL");
    wait_for("the flush", || target.get("a1").is_none());
    assert_eq!(target.get("a3").as_deref(), Some("of a client"));
}

#[test]
fn redis_keeps_its_idle_times_or_the_user_is_warned() {
    let folder = Directory::create();
    let Some(old) = OldServer::redis(&folder, "--maxmemory-policy allkeys-lru") else { return };
    let (node, mut source) = (Node::start(&folder, &[]), old.connect());
    let restore = "redis.call('RESTORE', 'a', 0, redis.call('DUMP', 'b'), 'IDLETIME', 5000)";
    // Keys with the same small number would share their idle time.
    source.ask("SET b text");
    assert_eq!(source.ask(&format!("EVAL \"return {restore}\" 0")), "+OK");
    let log = migrate(&folder, &old.url, &node, "--once").succeeds();
    let is_touched = source.ask("OBJECT IDLETIME a")[1..].parse::<u32>().unwrap() < 5000;
    assert_eq!(is_touched, source.ask("CLIENT NO-TOUCH ON") != "+OK");
    assert_eq!(is_touched, log.contains("NO-TOUCH"));
    assert!(node.connect().ask("mg a l u")["HD l".len()..].parse::<u32>().unwrap() >= 4990);
    source.ask("CONFIG SET maxmemory-policy allkeys-lfu");
    migrate(&folder, &old.url, &node, "--verify").succeeds();
}

#[test]
fn servers_keep_the_copies_of_each_other() {
    let folder = Directory::create();
    let (Some(one), Some(other)) = (OldServer::memcached(&folder), OldServer::memcached(&folder))
    else {
        return;
    };
    let node = Node::start(&folder, &[]);
    Connection::to_port(one.port).set("one", "1");
    Connection::to_port(other.port).set("other", "2");
    migrate(&folder, &format!("{} {}", one.url, other.url), &node, "--once").succeeds();
    Connection::to_port(one.port).ask("md one");
    migrate(&folder, &one.url, &node, "--verify").fails_with("deleted key one");
    migrate(&folder, &one.url, &node, "--once").succeeds();
    assert_eq!(["one", "other"].map(|key| node.connect().get(key)), [None, Some("2".into())]);
}

/// The old server is killed only if `IS_DURABLE`, which means that its records survive a restart.
struct Migration<const IS_DURABLE: bool> {
    old: OldServer,
    bridge: Bridge,
    cluster: SemiSyncCluster,
    primary: usize,
    writer: Option<JoinHandle<()>>,
}

impl<const IS_DURABLE: bool> Migration<IS_DURABLE> {
    fn run(folder: &Directory, old: Option<OldServer>, flags: &str) {
        let Some(old) = old else { return };
        let cluster = SemiSyncCluster::start(folder);
        let bridge = migrate(folder, &old.url, &cluster.0[0], flags);
        campaign(&mut Self { old, bridge, cluster, primary: 0, writer: None });
    }
}

impl<const IS_DURABLE: bool> Scenario for Migration<IS_DURABLE> {
    const VICTIMS: &[&str] =
        if IS_DURABLE { &["bridge", "node", "server"] } else { &["bridge", "node"] };

    fn produce(&mut self, run: u64) {
        (self.primary, self.writer) =
            (self.cluster.wait_until_in_sync(), Some(self.old.write(run)));
    }

    fn kill(&mut self, victim: &str) {
        match victim {
            "bridge" => self.bridge.restart(),
            "node" => self.cluster.0[self.primary].restart(),
            _ => {
                self.old.process.kill();
                self.old.process.start();
            }
        }
    }

    fn verify(&mut self, run: u64) {
        rounds::wait_for_round(&mut self.cluster.0[0].connect(), run);
        self.writer.take().unwrap().join().unwrap();
    }
}

#[test]
fn kills_lose_nothing_of_memcached() {
    let folder = Directory::create();
    Migration::<false>::run(&folder, OldServer::memcached(&folder), "--check-every 1");
}

#[test]
fn kills_lose_nothing_of_redis() {
    let folder = Directory::create();
    let old = OldServer::redis(&folder, "--appendonly yes --appendfsync no");
    Migration::<true>::run(&folder, old, "--check-every 3600");
}
