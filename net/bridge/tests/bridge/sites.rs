//! Clusters that exchange their changes. `tests/simulation/sites.rs` tries the orders of events,
//! and `bench/sites` adds delay, loss and load.

mod bad_input;
mod commands;
mod compare;
mod losses;
mod modes;
mod outages;

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::server::Directory;

use crate::backup::expect_of;
use crate::harness::{Bridge, Monitor, Node, example, installed, namespace, wait_for};

/// A cluster with a site number, which other sites reach through a proxy.
struct Site {
    nodes: Vec<Node>,
    gate: Proxy,
    folder: Directory,
}

impl Site {
    fn start(number: u8, flags: &[&str]) -> Self {
        let site = Self::without_number(1, flags);
        site.set_number(number);
        site
    }

    fn without_number(count: usize, flags: &[&str]) -> Self {
        let folder = Directory::create();
        let secret = format!("the secret of the site in {}", folder.path().display());
        let nodes = Node::cluster_of(count, &folder, &secret, flags);
        Self { gate: Proxy::start(nodes[0].port()), nodes, folder }
    }

    fn set_number(&self, number: u8) {
        let number = number.to_string();
        let command = ["cluster", "set", "site", &number];
        wait_for("the format with sites", || self.ringctl(&command).status.success());
        let has_it =
            |node: &Node| node.connect().stat("stats settings", "site") == Some(number.clone());
        wait_for("the site's number", || self.nodes.iter().all(has_it));
    }

    /// A pipeline of this site. `from` and `to` are further settings, each after a comma.
    fn pipeline(&self, name: &str, servers: &[String], from: &str, to: &str) -> String {
        let nodes = Vec::from_iter(self.nodes.iter().map(Node::link_address));
        format!(
            "[pipeline.{name}]\n\
             from = {{ type = 'cache', nodes = {nodes:?}, secret_file = 'secret'{from} }}\n\
             to = {{ type = 'site', servers = {servers:?}{to} }}\n"
        )
    }

    fn config(&self, other: &Site, mode: &str, from: &str, to: &str) -> String {
        self.pipeline("other", &[other.gate.address()], from, &format!(", send = '{mode}'{to}"))
    }

    fn bridge(&self, config: &str) -> Bridge {
        Bridge::start(&self.folder, config).running()
    }

    /// Starts a bridge, and waits until it is healthy.
    fn watched_bridge(&self, config: &str) -> (Bridge, Monitor) {
        let monitor = Monitor::new();
        let bridge = self.bridge(&monitor.serving(config));
        wait_for("a healthy bridge", || monitor.is_healthy());
        (bridge, monitor)
    }

    /// Starts a bridge in each direction.
    fn connect_with(&self, other: &Site, mode: &str) -> [Bridge; 2] {
        [(self, other), (other, self)]
            .map(|(from, to)| from.watched_bridge(&from.config(to, mode, "", "")).0)
    }

    /// Waits until `other` has the earlier changes of all shards. It works in each mode.
    fn wait_until_sent(&self, other: &Site) {
        let keys = || (0..16).map(|at| format!("both:{at}"));
        keys().for_each(|key| other.connect().set(&key, "mark"));
        // The writes above may be on their way here, with a clock that is a little ahead.
        wait_for("the last deletes", || {
            keys().for_each(|key| _ = self.ask(&format!("delete {key}")));
            other.connect().get_all(keys()).iter().all(Option::is_none)
        });
    }

    /// Waits until the bridge has saved a position in each shard, and has seen the other site.
    fn wait_for_checkpoint(&self) {
        let path = self.folder.path().join("state/other.json");
        let read = || std::fs::read_to_string(&path).unwrap_or_default();
        for _ in 0..2 {
            let before = read();
            wait_for("a checkpoint", || {
                (0..16).for_each(|at| _ = self.ask(&format!("delete both:{at}")));
                read() != before && read().contains("takeover")
            });
        }
    }

    fn store(&self, prefix: &str, count: usize, value: &str) {
        let mut client = self.connect();
        let length = value.len();
        (0..count).for_each(|at| client.send(format!("ms {prefix}{at} {length} q\r\n{value}\r\n")));
        assert_eq!(client.ask("mn"), "MN");
    }

    fn delete(&self, prefix: &str, count: usize) {
        let mut client = self.connect();
        (0..count).for_each(|at| client.send(format!("delete {prefix}{at} noreply\r\n")));
        assert_eq!(client.ask("mn"), "MN");
    }

    /// How many of these keys have this value.
    fn count(&self, prefix: &str, count: usize, value: &str) -> usize {
        let values = self.connect().get_all((0..count).map(|at| format!("{prefix}{at}")));
        values.iter().flatten().filter(|found| *found == value).count()
    }
}

impl std::ops::Deref for Site {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.nodes[0]
    }
}

#[test]
fn the_recipe_for_two_sites_runs_as_written() {
    let folder = Directory::create();
    folder.write(
        "hosts",
        "127.0.0.2 west-a cache.west.example\n127.0.0.3 east-a cache.east.example\n",
    );
    let setup = "ip link set lo up; mount --bind hosts /etc/hosts";
    let Some(mut shell) = installed("openssl").and(namespace(&folder, &["--net"], setup)) else {
        return;
    };
    let names = ["cache.west.example", "cache.east.example"].map(String::from);
    let signed = rcgen::generate_simple_self_signed(names).unwrap();
    folder.write("ca.pem", signed.cert.pem());
    folder.write_secret("key.pem", &signed.signing_key.serialize_pem());
    let west = example("sites.md", "Two sites", "toml");
    let east = west.replace("west", "@").replace("east", "west").replace('@', "east");
    folder.write("west.toml", west);
    // Both sites share one loopback device here.
    folder.write("east.toml", east.replace("127.0.0.1", "127.0.0.3"));
    for name in ["west", "east"] {
        folder.write_secret(&format!("{name}.secret"), &format!("the secret of the site {name}"));
    }
    let commands = example("sites.md", "Two sites", "console").replace("$ ", "=1 ");
    let script = format!(
        r#"ask() {{ (exec 3<>/dev/tcp/$1-a/11311; printf "$2\r\nquit\r\n" >&3; cat <&3); }}
        ringctl() {{ command ringctl --socket $PWD/${{west:+west}}${{east:+east}}.socket "$@"; }}
        for site in west east; do
            ringcached -t 1 -l $site-a:11211,notls:$site-a:11311 --admin-socket $PWD/$site.socket \
                -Z -o ssl_chain_cert=ca.pem,ssl_key=key.pem --replication-secret $site.secret \
                --cluster $site-a:12211 --cluster-dir $site &
        done
        west=1 ringctl cluster wait; east=1 ringctl cluster wait
        {commands}
        for sites in "west east" "east west"; do
            set -- $sites
            ask $2 "set user:$1 0 0 3\r\nAda" | grep STORED
            ask $1 "delete user:$1"
            while ask $2 "get user:$1" | grep -q Ada; do sleep 0.1; done
        done"#
    );
    shell.args(["bash", "-ec", &script]);
    expect_of(&folder, shell, 0, "site 1 has 0 values");
}
