//! `trial` beside real memcached servers.

use std::fs;

use ringcache_test_support::process::Process;
use ringcache_test_support::random::Random;
use ringcache_test_support::server::{Connection, Directory};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{OldServer, home, urls};
use crate::harness::{Bridge, Node, millis, wait_for};

fn trial(folder: &Directory, servers: &[OldServer], flags: &str) -> Bridge {
    let (mut command, temporary) = (Bridge::command(), folder.path().join("tmp"));
    fs::create_dir_all(&temporary).unwrap();
    command.args(format!("trial --from {} {flags}", urls(servers)).split_whitespace());
    command.env("TMPDIR", temporary);
    Bridge { process: Process::spawn(folder.path(), command) }
}

/// The processes that the trials in `folder` have started.
fn local_nodes(folder: &Directory) -> Vec<Pid> {
    let temporary = format!("{}/tmp/", folder.path().display());
    let node = |process: fs::DirEntry| {
        let command = fs::read_to_string(process.path().join("cmdline")).ok()?;
        let number = process.file_name().to_str()?.parse().ok()?;
        Pid::from_raw(number).filter(|_| command.contains(&temporary))
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(node).collect()
}

fn conclude(bridge: Bridge) -> Value {
    bridge.process.signal(Signal::INT);
    let log = bridge.succeeds();
    serde_json::from_str(&log[log.find('{').unwrap()..=log.rfind('}').unwrap()]).unwrap()
}

#[test]
fn touched_sessions_do_not_expire_in_the_forecast() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 1, "-m 8") else { return };
    let (mut server, mut bridge) = (old[0].connect(), trial(&folder, &old, "--json"));
    bridge.process.wait_for_log("watching");
    wait_for("several lifetimes", || {
        for key in 0..500 {
            match &*server.ask(&format!("mg {key}")) {
                "HD" => server.ask(&format!("touch {key} 3")),
                _ => server.ask(&format!("ms {key} 1 T3\r\n1")),
            };
        }
        std::thread::sleep(millis(200));
        bridge.process.log().matches("hits today").count() >= 2
    });
    let report = conclude(bridge);
    let ratios = [&report["hit_ratio_today"], &report["with_replicas"]["hit_ratio"]];
    let [today, forecast] = ratios.map(|it| it.as_f64().unwrap());
    assert!(today - forecast < 0.02, "{report}");
}

/// An application that reads 4,000 keys equally often, of which the servers hold about half.
fn read_through(servers: &mut [Connection], random: &mut Random, reads: u32, is_text: bool) {
    for _ in 0..reads {
        let key = format!("page:{}", random.below(4000));
        let server = &mut servers[home(&key, 2)];
        if server.get_bytes(&key).is_none() {
            let noise =
                (0..if is_text { 20 } else { 1000 }).flat_map(|_| random.next().to_le_bytes());
            let mut value = Vec::from_iter(noise);
            value.resize(8000, b' ');
            server.set(&key, value);
        }
    }
}

#[test]
fn a_forecast_follows_the_values() {
    for is_text in [true, false] {
        let (folder, mut random) = (Directory::create(), Random(1));
        let Some(old) = OldServer::fleet(&folder, 2, "-m 8") else { return };
        let mut servers = Vec::from_iter(old.iter().map(OldServer::connect));
        read_through(&mut servers, &mut random, 4000, is_text);
        let mut bridge = trial(&folder, &old, "--share 0.5 --json");
        bridge.process.wait_for_log("watching");
        // Two more lines of progress show that the replay has caught up.
        read_through(&mut servers, &mut random, 24_000, is_text);
        let lines = || bridge.process.log().matches(" left: ").count();
        let before = lines();
        wait_for("the progress", || {
            read_through(&mut servers, &mut random, 50, is_text);
            lines() > before + 1
        });
        let report = conclude(bridge);
        let ratio = |pointer| report.pointer(pointer).unwrap().as_f64().unwrap();
        let held =
            servers.iter_mut().flat_map(|it| it.stat("stats", "curr_items")?.parse::<f64>().ok());
        assert!((ratio("/hit_ratio_today") - held.sum::<f64>() / 4000.0).abs() < 0.03, "{report}");
        let expected = if is_text { 0.9..=1.0 } else { 0.19..=0.30 };
        assert!(expected.contains(&ratio("/with_replicas/hit_ratio")), "{report}");
        assert_eq!(
            (report["verdict"] == "gain", report["clients_compress"] == false),
            (is_text, is_text)
        );
        assert_eq!(report["client_hashing"]["name"], "gomemcache");
        assert_eq!(report["client_path"], "proxy");
    }
}

#[test]
fn a_doubt_gives_no_verdict_and_nothing_is_left_behind() {
    let folder = Directory::create();
    let Some(mut old) = OldServer::fleet(&folder, 2, "-m 64") else { return };
    let closed = OldServer::fleet(&folder, 1, "-W").unwrap();
    let [idle, refused] = [&old, &closed].map(|it| trial(&folder, it, "--duration 1"));
    let mut others = [&old[..1], &old[1..], &old].map(|it| trial(&folder, it, ""));
    idle.fails_with("no verdict: too little traffic");
    refused.fails_with("no verdict: a trial needs `watch`");
    others.iter_mut().for_each(|it| it.process.wait_for_log("watching"));
    let nodes = || local_nodes(&folder).len();
    assert_eq!(nodes(), 15);
    let [restarted, flushed, mut killed] = others;
    killed.process.kill();
    old[0].process.kill();
    old[1].connect().ask("flush_all");
    restarted.fails_with("has restarted");
    flushed.fails_with("was flushed");
    wait_for("the end of the nodes", || nodes() == 0);
    assert_eq!(fs::read_dir(folder.path().join("tmp")).unwrap().count(), 0);
}

#[test]
fn a_machine_that_falls_behind_during_the_fill_says_so() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 4, "-m 8") else { return };
    let mut server = old[0].connect();
    server.set("listed", "1");
    let mut bridge = trial(&folder, &old, "--share 1");
    bridge.process.wait_for_log("the servers start to report");
    let nodes = local_nodes(&folder);
    let signal = |signal| nodes.iter().for_each(|node| kill_process(*node, signal).unwrap());
    signal(Signal::STOP);
    bridge.process.wait_for_log("listing the keys");
    wait_for("three times the events that the queue of one of four servers holds", || {
        server.send("mg absent q\r\n".repeat(5_000));
        let sent = server.stat("stats", "log_watcher_sent").unwrap();
        sent.parse::<u64>().unwrap() > 150_000
    });
    signal(Signal::CONT);
    wait_for("the end of the fill", || {
        !bridge.process.is_running() || bridge.process.log().contains("watching")
    });
    assert!(!bridge.process.log().contains("watching"));
    bridge.fails_with("no verdict: this machine was too slow");
}

#[test]
fn a_server_with_two_names_is_refused() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 2, "-m 64") else { return };
    let alias = format!("memcached://localhost:{} --duration 1", old[0].port);
    trial(&folder, &old, &alias).fails_with("are the same server");
}

#[test]
fn keys_that_cannot_be_replayed_are_named() {
    let folder = Directory::create();
    let Some(old) = OldServer::fleet(&folder, 1, "-m 8") else { return };
    let (mut server, mut bridge) = (old[0].connect(), trial(&folder, &old, "--share 1"));
    bridge.process.wait_for_log("watching");
    wait_for("the progress", || {
        for number in 0..500 {
            // A `GET` of the binary protocol, in which a key may have spaces.
            let mut request = [0; 24];
            (request[0], request[3], request[11]) = (0x80, 220, 220);
            server.send([&request[..], format!("{number:220}").as_bytes()].concat());
            let miss = server.receive(24);
            server.receive(miss[11].into());
        }
        bridge.process.log().matches(" left: ").count() >= 2
    });
    bridge.process.signal(Signal::INT);
    bridge.fails_with("sampled requests cannot be replayed");
}

/// An application that uses a random mix of commands. Each kind has keys of its own.
struct MixedApplication {
    random: Random,
    /// How often each kind of request comes.
    weights: [u64; 6],
    /// The part of a value that does not shrink.
    noise_words: usize,
    reads: u32,
    hits: u32,
}

impl MixedApplication {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let weights = [2, 0, 0, 0, 0, 0].map(|least| least + random.below(3));
        Self {
            random,
            weights,
            noise_words: if seed.is_multiple_of(2) { 10 } else { 400 },
            reads: 0,
            hits: 0,
        }
    }

    fn serve(&mut self, cache: &mut Connection, requests: u32) {
        let kinds = Vec::from_iter((0..6).flat_map(|kind| vec![kind; self.weights[kind] as usize]));
        for _ in 0..requests {
            let kind = *self.random.pick(&kinds);
            let range = 1 + self.random.below(8000);
            let key = format!("{kind}:{}", self.random.below(range));
            let noise = (0..self.noise_words).flat_map(|_| self.random.next().to_le_bytes());
            let mut value = Vec::from_iter(noise);
            value.resize(4000, b' ');
            let stores = match kind {
                0 => !self.read(cache, &format!("get {key}")),
                1 => !self.read(cache, &format!("gat 900 {key}")),
                2 => {
                    !self.read(cache, &format!("get {key}"))
                        || cache.ask(&format!("touch {key} 900")) != "TOUCHED"
                }
                3 => !cache.ask(&format!("delete {key}")).is_empty(),
                4 => {
                    if cache.ask(&format!("incr {key} 1")) == "NOT_FOUND" {
                        cache.ask(&format!("add {key} 0 0 1\r\n1"));
                    }
                    false
                }
                _ => true,
            };
            if stores {
                cache.set(&key, value);
            }
        }
    }

    fn read(&mut self, cache: &mut Connection, command: &str) -> bool {
        let is_hit = cache.ask(command) != "END";
        if is_hit {
            cache.receive(4000 + "\r\nEND\r\n".len());
        }
        self.reads += 1;
        self.hits += u32::from(is_hit);
        is_hit
    }

    /// The hit ratio of the second half of these requests.
    fn measure(&mut self, cache: &mut Connection, requests: u32) -> f64 {
        self.serve(cache, requests / 2);
        self.reads = 0;
        self.hits = 0;
        self.serve(cache, requests / 2);
        f64::from(self.hits) / f64::from(self.reads)
    }
}

#[test]
#[ignore = "takes minutes"]
fn the_forecast_of_a_random_mix_contains_the_real_run() {
    const WARMING: u32 = 20_000;
    const WATCHED: u32 = 40_000;
    for seed in 0..6 {
        let folder = Directory::create();
        let Some(old) = OldServer::fleet(&folder, 1, "-m 16") else { return };
        let mut application = MixedApplication::new(seed);
        let mut server = old[0].connect();
        application.serve(&mut server, WARMING);
        let mut bridge = trial(&folder, &old, "--json");
        bridge.process.wait_for_log("watching");
        let today = application.measure(&mut server, WATCHED);
        let lines = bridge.process.log().matches(" left: ").count();
        wait_for("the replay", || bridge.process.log().matches(" left: ").count() > lines + 1);
        let report = conclude(bridge);

        let node = Node::start(&folder, &["-t", "1", "-m", "8", "--compress"]);
        let mut application = MixedApplication::new(seed);
        application.serve(&mut node.connect(), WARMING);
        let real = application.measure(&mut node.connect(), WATCHED);
        println!("seed {seed}: {:?}, today {today}, real {real}: {report}", application.weights);
        let setup = &report["with_replicas"];
        for (range, ratio) in
            [(&report["hit_ratio_today_range"], today), (&setup["hit_ratio_range"], real)]
        {
            let [least, most] = [0, 1].map(|end| range[end].as_f64().unwrap());
            assert!((least - 0.03..=most + 0.03).contains(&ratio), "seed {seed}");
        }
        assert!(report["verdict"] != "gain" || 1.0 - real <= 1.2 * (1.0 - today), "seed {seed}");
    }
}
