//! Goal: a proxy returns no stale value if a primary crashes after it has served without a quorum.
//! Such a primary cannot remove its silent replica, which then takes over with old values.

use super::*;

const TOO_FEW_REPLICAS: &str = "SERVER_ERROR not enough replicas";

/// One group, by default with a replica and a spare node. All three vote.
struct Outage {
    nodes: Cluster,
    proxy: Server,
    victim: usize,
    successor: usize,
    /// The replica has the value "5" for each of them.
    keys: Vec<String>,
}

impl Outage {
    fn begin(flags: &[&str]) -> Self {
        let mut outage = Self::store_keys(flags);
        outage.isolate_primary();
        outage
    }

    fn store_keys(flags: &[&str]) -> Self {
        let mut nodes = Cluster::new(3, &[&["-t", "2", "--replicas", "1"], flags].concat());
        nodes.proxies = nodes.ports.iter().copied().map(Proxy::start).collect();
        nodes.form();
        nodes.await_calm();
        let victim = nodes.primary();
        let proxy = nodes.start_proxy(&["-t", "1", "-m", "8"]);
        let keys = keys_of(&nodes, victim, 12);
        store(nodes.node(victim), &keys, "5");
        let successor = await_replica(&nodes, victim);
        await_value(|| count(&proxy, &keys, "5"), |found| *found == keys.len());
        // A proxy tells its own record from an older one by their times.
        std::thread::sleep(Duration::from_millis(300));
        Self { nodes, proxy, victim, successor, keys }
    }

    /// Suspends all nodes except for the primary, and cuts its links.
    fn isolate_primary(&mut self) {
        self.set_others_suspended(true);
        self.set_primary_reachable(false);
    }

    fn set_others_suspended(&mut self, is_suspended: bool) {
        for at in (0..3).filter(|at| *at != self.victim) {
            self.nodes.nodes[at].set_suspended(is_suspended);
        }
    }

    /// Cutting the links also ends that of the replica, which cannot open another one.
    fn set_primary_reachable(&self, is_reachable: bool) {
        let relay = &self.nodes.proxies[self.victim];
        relay.set_refusing(!is_reachable);
        if !is_reachable {
            return relay.cut();
        }
        await_that("the proxy reaches the primary", || {
            let reply = self.proxy.ask(&format!("incr {}:absent 1", self.keys[0]));
            reply == "NOT_FOUND" || reply.starts_with(TOO_FEW_REPLICAS)
        });
    }

    fn replace_primary(&mut self) {
        self.nodes.kill(self.victim);
        self.set_others_suspended(false);
        await_primary(&self.nodes, self.successor);
    }

    /// Crashes the primary. Returns the values that the proxy reads from its successor.
    fn fail_over(mut self) -> Vec<Option<String>> {
        self.replace_primary();
        let probe = format!("{}:probe", self.keys[0]);
        await_that("the proxy reads from the successor", || {
            self.proxy.ask(&format!("set {probe} 0 0 1\r\nx"));
            self.proxy.connect().get_all([probe.clone()]) == [Some("x".to_owned())]
        });
        self.proxy.connect().get_all(self.keys)
    }
}

/// The values after a failover that has evicted the first keys, and no other.
fn without_first(evicted: usize) -> Vec<Option<String>> {
    Vec::from_iter((0..12).map(|at| (at >= evicted).then(|| "5".to_owned())))
}

#[test]
fn acknowledged_writes_are_remembered_until_a_late_failover() {
    let outage = Outage::begin(&[]);
    outage.set_primary_reachable(true);
    store(&outage.proxy, &outage.keys[..3], "6");
    let mut client = outage.proxy.connect();
    for key in &outage.keys[3..6] {
        assert_eq!(client.ask(&format!("delete {key}")), "DELETED");
    }
    // With a quorum, the proxy would forget these writes by now.
    std::thread::sleep(Duration::from_secs(4));
    client.set("another", "write");
    assert_eq!(outage.fail_over(), without_first(6));
}

#[test]
fn the_eviction_for_a_failed_write_is_repeated_after_a_failover() {
    for mode in ["async", "semi-sync"] {
        let outage = Outage::begin(&["--replication-mode", mode, "--command-wait", "100ms"]);
        let mut client = outage.proxy.connect();
        for key in &outage.keys[..6] {
            assert!(client.ask(&format!("delete {key}")).starts_with("SERVER_ERROR"));
        }
        outage.set_primary_reachable(true);
        await_value(|| outage.proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
        assert_eq!(outage.fail_over(), without_first(6), "{mode}");
    }
}

#[test]
fn writes_that_no_replica_has_confirmed_are_evicted_except_for_increments() {
    let outage = Outage::begin(&["--replication-mode", "semi-sync"]);
    outage.set_primary_reachable(true);
    let mut client = outage.proxy.connect();
    let [deleted, stored, deleted_quietly, stored_quietly, counted, ..] = &outage.keys[..] else {
        unreachable!("there are more keys")
    };
    client.send(format!(
        "delete {deleted_quietly} noreply\r\nset {stored_quietly} 0 0 1 noreply\r\n6\r\n\
         delete {deleted}\r\nset {stored} 0 0 1\r\n6\r\nincr {counted} 1\r\n"
    ));
    for _ in 0..3 {
        assert!(client.receive_line().starts_with("SERVER_ERROR write in doubt"));
    }
    assert_eq!(outage.fail_over(), without_first(4));
}

/// Below `min-replicas`, a primary evicts the key of a refused write without waiting for the
/// remaining replica.
#[test]
fn the_eviction_for_a_refused_write_is_repeated_after_a_failover() {
    for mode in ["semi-sync", "async"] {
        let flags = ["--replicas", "2", "--min-replicas", "2", "--replication-mode", mode];
        let mut outage = Outage::store_keys(&flags);
        let other_replica = 3 - outage.victim - outage.successor;
        outage.nodes.nodes[other_replica].set_suspended(true);
        await_that("the primary refuses writes", || {
            outage.proxy.ask("set probe 0 0 1\r\nx").starts_with(TOO_FEW_REPLICAS)
        });
        outage.isolate_primary();
        outage.set_primary_reachable(true);
        let mut client = outage.proxy.connect();
        let (deleted, rest) = outage.keys.split_at(5);
        let (stored, counted) = rest.split_at(5);
        for key in deleted {
            client.send(format!("delete {key} noreply\r\n"));
        }
        let stores = stored.iter().map(|key| format!("set {key} 0 0 1\r\n6"));
        let increments = counted.iter().map(|key| format!("incr {key} 1"));
        for command in stores.chain(increments) {
            assert!(client.ask(&command).starts_with(TOO_FEW_REPLICAS), "{mode}: {command}");
        }
        await_value(|| count(&outage.proxy, &outage.keys, "5"), |old| *old == 2);
        outage.replace_primary();
        let read = || outage.proxy.connect().get_all(outage.keys.clone());
        let values = await_value(read, |values| values[10..].iter().all(Option::is_some));
        assert_eq!(values, without_first(10), "{mode}");
    }
}

#[test]
fn the_eviction_of_a_group_is_complete_only_when_the_replica_has_it() {
    let outage = Outage::begin(&["--command-wait", "50ms"]);
    let mut client = outage.proxy.connect();
    fail_deletes(&mut client, 0..100);
    for key in &outage.keys {
        assert!(client.ask(&format!("delete {key}")).starts_with("SERVER_ERROR"));
    }
    outage.nodes.proxies[outage.victim].set_refusing(false);
    await_value(|| count(outage.nodes.node(outage.victim), &outage.keys, "5"), |old| *old == 0);
    await_value(|| outage.proxy.stat_number("ringcache_missed_keys"), |held| *held == 0);
    // The proxy asks every 20 ms whether the eviction is complete.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(outage.fail_over(), without_first(12));
}
