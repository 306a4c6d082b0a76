//! Clusters whose topology is in etcd (`--cluster etcd://...`), with a real etcd on loopback.

use std::path::Path;
use std::sync::Arc;

use ringcache_cluster::{
    ClusterId, Founder, NodeId, Settings, StoreContent, StoreRequest, Topology, VoterId,
    first_topology,
};
use ringcache_node::cluster::{Etcd, EtcdCredentials, EtcdOptions};
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::error::or_panic;
use ringcache_test_support::etcd::EtcdCluster;
use ringcache_test_support::proxy::{DataHandler, FrameSizes, Proxy, ProxyChunk};
use serde_json::{Value, json};

use crate::certificates::Authority;
use crate::server::run;
use crate::wait::{await_that, await_value};

const READ: StoreRequest = StoreRequest { number: 1, write: None };

/// An etcd with one member, and the client that nodes have for it.
struct EtcdServer {
    etcd: EtcdCluster,
    port: u16,
    credentials: EtcdCredentials,
}

impl EtcdServer {
    /// Returns `None` if etcd is not installed, which is an error in CI.
    fn prepare() -> Option<Self> {
        let etcd = EtcdCluster::installed()?;
        Some(Self { port: etcd.ports[0], etcd, credentials: EtcdCredentials::default() })
    }

    fn started() -> Option<Self> {
        let mut server = Self::prepare()?;
        server.start();
        Some(server)
    }

    /// Starts etcd with the data that it had before.
    fn start(&mut self) {
        or_panic(self.etcd.start());
        self.ask("any", &READ);
    }

    /// A client for the cluster with this name.
    fn client(&self, name: &str) -> Etcd {
        Etcd::new(&EtcdOptions {
            endpoints: vec![format!("127.0.0.1:{}", self.port).into()],
            name: name.to_owned(),
            credentials: self.credentials.clone(),
        })
    }

    /// Repeats a request until etcd answers, because the client waits only 200 ms.
    fn ask(&self, name: &str, request: &StoreRequest) -> StoreContent {
        await_value(|| self.client(name).execute(request), Result::is_ok).expect("etcd answers")
    }

    fn stop(&mut self) {
        self.etcd.members[0].kill();
    }

    fn post(&self, method: &str, body: &Value) -> Value {
        let url = format!("http://127.0.0.1:{}/v3/{method}", self.port);
        let mut reply = ureq::post(url).send(body.to_string()).expect("etcd answers");
        let reply = reply.body_mut().read_to_string().expect("etcd answers");
        serde_json::from_str(&reply).expect("JSON")
    }

    /// The value for `--cluster`.
    fn cluster(&self) -> String {
        self.etcd.cluster_url("test")
    }

    fn nodes(&self, count: usize, flags: &[&str]) -> Cluster {
        let mut nodes = Cluster::new(count, flags);
        nodes.etcd = Some(self.cluster());
        nodes
    }
}

/// Runs a node that must refuse to start, and returns its log.
fn refusal_of_node(etcd: &EtcdServer) -> String {
    let node = run(&mut etcd.nodes(1, &[]).command_of(0, &[]));
    assert!(!node.status.success(), "{node:?}");
    String::from_utf8_lossy(&node.stderr).into_owned()
}

/// Goal: nodes that only have the address of etcd form a cluster, and rejoin it after a restart
/// without a voter file.
#[test]
fn nodes_find_each_other_in_etcd() {
    let Some(etcd) = EtcdServer::started() else { return };
    let mut nodes = etcd.nodes(3, &[]);
    nodes.form();
    let cluster = status(nodes.node(0))["cluster"].clone();
    let mut clients: Vec<_> = nodes.running().map(|node| node.connect()).collect();
    for key in 0..60 {
        assert_eq!(clients[key % 3].ask(&format!("set key{key} 0 0 1\r\nx")), "STORED");
        clients[(key + 1) % 3].send(format!("get key{key}\r\n"));
        let reply = clients[(key + 1) % 3].receive_until(b"END\r\n");
        assert_eq!(reply, format!("VALUE key{key} 0 1\r\nx\r\nEND\r\n").as_bytes());
    }
    let groups = status(nodes.node(0))["groups"].clone();
    let slots =
        groups.as_array().expect("a list").iter().filter_map(|group| group["slots"].as_u64());
    assert_eq!(slots.collect::<Vec<_>>(), [5461, 5461, 5462]);
    (0..3).for_each(|at| nodes.kill(at));
    (0..3).for_each(|at| nodes.start(at));
    nodes.await_that("the cluster has returned", |status| {
        status["cluster"] == cluster && status["slots_without_group"] == 0
    });
}

/// Goal: replicas take over, also when most nodes have failed: etcd keeps the majority.
#[test]
fn the_last_node_takes_over() {
    let Some(etcd) = EtcdServer::started() else { return };
    let mut nodes = etcd.nodes(3, &["-m", "64", "--replicas", "2"]);
    nodes.form();
    nodes.await_groups("replicas are in sync", None, true);
    let mut client = nodes.node(0).connect();
    for key in 0..20 {
        assert_eq!(client.ask(&format!("set key{key} 0 0 1\r\nx")), "STORED");
    }
    await_that("the asynchronous replicas have all records", || {
        nodes.running().all(|node| node.stat_number("curr_items") == 20)
    });
    let mut gone = vec![];
    while gone.len() < 2 {
        let primary = nodes.primary();
        gone.push(primary);
        nodes.kill(primary);
        nodes.await_groups("a replica takes over", Some(primary), false);
    }
    let survivor = (0..3).find(|at| !gone.contains(at)).expect("one is left");
    let mut client = nodes.node(survivor).connect();
    await_that("it serves", || client.ask("set new 0 0 1\r\nx") == "STORED");
    for key in 0..20 {
        client.send(format!("get key{key}\r\n"));
        let reply = client.receive_until(b"END\r\n");
        assert_eq!(reply, format!("VALUE key{key} 0 1\r\nx\r\nEND\r\n").as_bytes());
    }
}

/// Goal: an outage of etcd stops only nodes with `--without-majority stop`, and loses no record.
#[test]
fn an_outage_of_etcd_is_survived() {
    let Some(mut etcd) = EtcdServer::started() else { return };
    for mode in ["serve", "stop"] {
        let mut nodes = etcd.nodes(3, &["--without-majority", mode]);
        nodes.etcd = Some(format!("{}-{mode}", etcd.cluster()));
        nodes.form();
        let epoch = status(nodes.node(0))["epoch"].clone();
        let key = nodes.key_of(0);
        let set = format!("set {key} 0 0 1\r\nx");
        assert_eq!(nodes.node(0).connect().ask(&set), "STORED");
        etcd.stop();
        let returns_value = || {
            let mut client = nodes.node(0).connect();
            client.send(format!("get {key}\r\n"));
            client.receive_until(b"\r\n").starts_with(b"VALUE")
        };
        await_that("all nodes notice it", || {
            nodes.running().all(|node| status(node)["has_majority"] == false)
        });
        if mode == "stop" {
            await_that("the node stops", || !returns_value());
        } else {
            assert!(returns_value());
            assert_eq!(status(nodes.node(0))["epoch"], epoch);
        }
        etcd.start();
        await_that("the node serves", returns_value);
        nodes.await_that("the cluster can change", |status| status["has_majority"] == true);
    }
}

/// Goal: the order in which an operator starts etcd and the nodes does not matter.
#[test]
fn nodes_wait_for_etcd() {
    let Some(mut etcd) = EtcdServer::prepare() else { return };
    let mut nodes = etcd.nodes(2, &[]);
    (0..2).for_each(|at| nodes.start(at));
    await_that("the log has the reason", || {
        nodes.running().all(|node| node.stderr().contains("no answer from etcd"))
    });
    assert_eq!(status(nodes.node(0))["waits_for"], "etcd does not answer");
    etcd.start();
    nodes.await_that("the cluster is formed", |status| status["slots_without_group"] == 0);
}

/// Goal: a wrong name never destroys the data of another program.
#[test]
fn foreign_values_are_not_overwritten() {
    let Some(etcd) = EtcdServer::started() else { return };
    // "ringcache/test" and "mine" in base64.
    let (key, value) = ("cmluZ2NhY2hlL3Rlc3Q=", "bWluZQ==");
    etcd.post("kv/put", &json!({ "key": key, "value": value }));
    let log = refusal_of_node(&etcd);
    assert!(log.contains("ringcache/test in etcd does not belong"), "{log}");
    assert_eq!(etcd.post("kv/range", &json!({ "key": key }))["kvs"][0]["value"], value);
}

#[test]
fn a_topology_of_a_newer_format_is_refused_and_kept() {
    let Some(etcd) = EtcdServer::started() else { return };
    let founder = Founder {
        node: NodeId(1),
        voter: VoterId(1),
        address: "127.0.0.1:1".into(),
        client_port: 0,
        is_witness: false,
    };
    let first = first_topology(ClusterId(1), &[founder], Settings::default());
    let write = Some((0, Arc::new(Topology { format: 5, ..first })));
    let stored = || etcd.post("kv/range", &json!({ "key": "cmluZ2NhY2hlL3Rlc3Q=" }))["kvs"].take();
    await_that("etcd has the topology", || {
        // A second attempt fails, because it reads what the first one has written.
        let _ = etcd.client("test").execute(&StoreRequest { number: 1, write: write.clone() });
        stored().is_array()
    });
    let (before, log) = (stored(), refusal_of_node(&etcd));
    let expected = "cluster format 5, but this node reads only formats 2 to 4: upgrade this node";
    assert!(log.contains(expected), "{log}");
    assert_eq!(stored(), before);
}

/// Goal: of two leaders that propose at the same time, one succeeds, and both learn which one.
#[test]
fn one_of_two_leaders_succeeds() {
    let Some(etcd) = EtcdServer::started() else { return };
    let topology = |leader: u64, epoch: u64| {
        let founder = Founder {
            node: NodeId(leader),
            voter: VoterId(leader),
            address: "a:1".into(),
            client_port: 0,
            is_witness: false,
        };
        let first = first_topology(ClusterId(1), &[founder], Settings::default());
        Arc::new(Topology { epoch, ..first })
    };
    let write = |leader: u64, epoch: u64, revision: u64| {
        let request = StoreRequest { number: 1, write: Some((revision, topology(leader, epoch))) };
        etcd.ask("race", &request)
    };
    let mut content = StoreContent::default();
    for epoch in 1..=50 {
        let revision = content.revision;
        let found = std::thread::scope(|scope| {
            let leaders = [1, 2].map(|leader| scope.spawn(move || write(leader, epoch, revision)));
            leaders.map(|leader| leader.join().expect("no panic"))
        });
        assert_eq!(found[0], found[1]);
        content = found[0].clone();
        assert_eq!(content.topology.as_ref().map(|topology| topology.epoch), Some(epoch));
    }
    assert_eq!(etcd.ask("race", &READ), content);
}

/// Goal: a node connects with the same credentials as `etcdctl`, and errors name the wrong or
/// missing one.
#[test]
fn etcd_can_require_certificates_and_a_login() {
    let Some(mut etcd) = EtcdServer::started() else { return };
    etcd.post("auth/role/add", &json!({ "name": "root" }));
    etcd.post("auth/user/add", &json!({ "name": "root", "password": "secret" }));
    etcd.post("auth/user/grant", &json!({ "user": "root", "role": "root" }));
    etcd.post("auth/enable", &json!({}));
    etcd.stop();
    let authority = Authority::create();
    let [chain, key, ca] = ["chain.pem", "key.pem", "ca.pem"].map(|name| authority.path(name));
    authority.install(&authority.sign_unnamed());
    etcd.credentials = EtcdCredentials {
        authorities: Some(ca.clone()),
        certificate: Some((chain.clone(), key.clone())),
        login: Some(("root".to_owned(), "secret".to_owned())),
    };
    let file = |path: &Path| path.to_str().expect("UTF-8").to_owned();
    let (chain, key, ca) = (file(&chain), file(&key), file(&ca));
    let server = ["--cert-file", &chain, "--key-file", &key];
    let clients = ["--client-cert-auth", "--trusted-ca-file", &ca];
    let flags = &mut etcd.etcd.members[0].launch.flags;
    flags.iter_mut().for_each(|flag| *flag = flag.replace("client-urls=http", "client-urls=https"));
    flags.extend(server.into_iter().chain(clients).map(Into::into));
    etcd.start();
    let refusal = |etcd: &EtcdServer| {
        etcd.client("any").execute(&READ).expect_err("the credentials are invalid").to_string()
    };
    authority.install(&authority.sign());
    await_value(|| refusal(&etcd), |reason| reason.contains("CommonName"));
    authority.install(&authority.sign_unnamed());
    etcd.credentials.login = Some(("root".to_owned(), "wrong".to_owned()));
    await_value(|| refusal(&etcd), |reason| reason.contains("invalid user ID or password"));
    let other = Authority::create();
    etcd.credentials.authorities = Some(other.path("ca.pem"));
    await_value(|| refusal(&etcd), |reason| reason.contains("certificate"));
}

/// Goal: an etcd that is full answers reads, but status and log say why no replica takes over.
#[test]
fn refused_writes_are_reported() {
    let Some(etcd) = EtcdServer::started() else { return };
    let mut nodes = etcd.nodes(4, &["--replicas", "1", "-t", "1"]);
    nodes.form();
    nodes.await_groups("the replicas are in sync", None, true);
    let member = etcd.post("maintenance/status", &json!({}))["header"]["member_id"].take();
    let alarm = |action| json!({ "action": action, "memberID": member, "alarm": "NOSPACE" });
    etcd.post("maintenance/alarm", &alarm("ACTIVATE"));
    let primary = nodes.primary();
    nodes.kill(primary);
    nodes.await_that("all nodes know the cause", |status| {
        let verdict = &status["verdict"];
        (status["etcd"] == "refuses writes" && status["has_majority"] == false)
            && (verdict["health"] == "failing" && verdict["failing_slots"] == 8192)
    });
    let logs = || nodes.running().map(|node| node.stderr()).collect::<String>();
    await_value(logs, |logs| logs.contains("database space exceeded"));
    etcd.post("maintenance/alarm", &alarm("DEACTIVATE"));
    nodes.await_groups("the replica has taken over", Some(primary), false);
    await_value(logs, |logs| logs.contains("etcd accepts writes again"));
}

/// One direction of a link with a round trip of 300 ms.
struct Distance;

impl DataHandler for Distance {
    fn frames(&self) -> Option<FrameSizes> {
        None
    }

    fn handle(&mut self, chunk: ProxyChunk) -> Vec<u8> {
        std::thread::sleep(std::time::Duration::from_millis(150));
        chunk.bytes
    }

    fn flush(&mut self) -> Vec<u8> {
        Vec::new()
    }
}

#[test]
fn a_distant_etcd_is_reached() {
    let Some(mut server) = EtcdServer::started() else { return };
    let link =
        Proxy::start_with(server.port, Box::new(|| [(); 2].map(|()| Box::new(Distance) as _)));
    server.port = or_panic(link).port();
    let mut client = server.client("any");
    await_that("it answers again and again", || (0..3).all(|_| client.execute(&READ).is_ok()));
}

/// Goal: a client that has kept a long topology still reads each change of it.
#[test]
fn a_long_topology_is_read_again_when_it_changes() {
    let Some(server) = EtcdServer::started() else { return };
    let founder = |node: u64| Founder {
        node: NodeId(node),
        voter: VoterId(node),
        address: format!("{node:0>100}:1").into(),
        client_port: 0,
        is_witness: false,
    };
    let first =
        first_topology(ClusterId(1), &Vec::from_iter((0..60).map(founder)), Settings::default());
    let (mut reader, mut revision) = (server.client("long"), 0);
    for epoch in 1..4 {
        let write = Some((revision, Arc::new(Topology { epoch, ..first.clone() })));
        revision = server.ask("long", &StoreRequest { number: 1, write }).revision;
        for _ in 0..3 {
            let read = await_value(|| reader.execute(&READ), Result::is_ok).expect("an answer");
            assert_eq!((read.revision, read.topology.map(|it| it.epoch)), (revision, Some(epoch)));
        }
    }
}
