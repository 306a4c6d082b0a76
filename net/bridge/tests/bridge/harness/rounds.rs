//! A workload in rounds whose result shows lost, repeated and reordered changes, and a cluster that
//! survives the loss of a node.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::thread::JoinHandle;

use ringcache_test_support::server::{Connection, Directory};

use super::{DEADLINE, Node, millis, wait_for};

const KEYS: u64 = 20;
const STEPS: u64 = 5;

/// Raises some counters, stores new keys, and deletes half of those of the previous round.
pub fn changes(round: u64) -> Vec<(String, Option<u64>)> {
    let change = |at: u64| {
        let counter = (format!("counter:{}", at % KEYS), Some(round * STEPS + at / KEYS));
        let delete = at.is_multiple_of(2).then(|| (format!("round:{}:{at}", round - 1), None));
        [counter, (format!("round:{round}:{at}"), Some(at))].into_iter().chain(delete)
    };
    (0..KEYS * STEPS).flat_map(change).collect()
}

/// The state of all keys that these rounds change.
pub fn expected_state(rounds: impl Iterator<Item = u64>) -> BTreeMap<String, Option<u64>> {
    let mut state = BTreeMap::new();
    state.extend(rounds.flat_map(changes));
    state
}

/// The memcached command for a change.
pub fn command(key: &str, value: Option<u64>) -> String {
    value.map_or(format!("md {key}"), |value| format!("ms {key} 8\r\n{value:08}"))
}

/// Writes a round on a new thread. Repeats each command until the server has confirmed it.
pub fn write(port: u16, round: u64, command: fn(&str, Option<u64>) -> String) -> JoinHandle<()> {
    std::thread::spawn(move || {
        // No key occurs twice in a chunk, so a retry never lowers a counter.
        for chunk in changes(round).chunks(KEYS as usize) {
            let commands: Vec<_> =
                chunk.iter().map(|(key, value)| command(key, *value) + "\r\n").collect();
            wait_for("writes", || are_confirmed(port, &commands).unwrap_or(false));
            std::thread::sleep(millis(7));
        }
    })
}

fn are_confirmed(port: u16, commands: &[String]) -> io::Result<bool> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(commands.concat().as_bytes())?;
    let replies = BufReader::new(stream).lines().take(commands.len()).map_while(Result::ok);
    let confirmed = replies.filter(|reply| matches!(&**reply, "HD" | "NF" | "+OK" | ":0" | ":1"));
    Ok(confirmed.count() == commands.len())
}

/// Waits until a cache has the result of the last three rounds. No value may decrease meanwhile.
#[track_caller]
pub fn wait_for_round(client: &mut Connection, round: u64) {
    wait_for_round_with(round, |keys| {
        let values = client.get_all(keys);
        values.into_iter().map(|value| Some(value?.parse().unwrap())).collect()
    });
}

/// Like [`wait_for_round`], for any target. `read` returns the values of keys.
#[track_caller]
pub fn wait_for_round_with(round: u64, mut read: impl FnMut(Vec<String>) -> Vec<Option<u64>>) {
    let first = round.saturating_sub(2).max(1);
    let (mut highest, expected) = (expected_state(first..round), expected_state(first..=round));
    wait_for("all changes of a round", || {
        let mut is_complete = true;
        for ((key, wanted), value) in expected.iter().zip(read(expected.keys().cloned().collect()))
        {
            let before = value.and_then(|_| highest.insert(key.clone(), value));
            assert!(before.is_none_or(|old| old.is_some() && old <= value), "{key} went back");
            is_complete &= value == *wanted;
        }
        is_complete
    });
}

/// One group of three nodes that loses no acknowledged write.
pub struct SemiSyncCluster(pub Vec<Node>);

impl SemiSyncCluster {
    pub fn start(folder: &Directory) -> Self {
        let flags = "--replicas 2 --min-replicas 1 --replication-mode semi-sync";
        Self(Node::cluster(folder, &flags.split(' ').collect::<Vec<_>>()))
    }

    pub fn as_source(&self) -> String {
        let nodes: Vec<_> = self.0.iter().map(Node::link_address).collect();
        format!("from = {{ type = 'cache', nodes = {nodes:?}, secret_file = 'secret' }}")
    }

    pub fn as_target(&self) -> String {
        let servers: Vec<_> = self.0.iter().map(|node| node.address().to_string()).collect();
        format!("to = {{ type = 'cache', servers = {servers:?} }}")
    }

    pub fn wait_until_in_sync(&self) -> usize {
        wait_until_in_sync(&self.0)
    }
}

/// Waits until all nodes know that both replicas are in sync, and returns the primary's index.
pub fn wait_until_in_sync(nodes: &[Node]) -> usize {
    let mut primary = None;
    wait_for("replicas in sync", || {
        nodes.iter().all(|node| {
            let status = node.admin.cluster().unwrap_or_default();
            let group = &status["groups"][0];
            primary = nodes.iter().position(|node| group["primary"] == node.link_address());
            group["in_sync"] == 2 && group["is_served"] == true && status["this_node"].is_string()
        })
    });
    primary.unwrap()
}
