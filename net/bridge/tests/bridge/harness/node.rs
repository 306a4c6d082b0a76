//! Nodes as the ends of a pipeline.

use std::ops::{Deref, DerefMut};

use ringcache_test_support::cluster::Cluster;
use ringcache_test_support::ports::free_port;
use ringcache_test_support::server::{Directory, Launch, Listen, Server};

use super::{Bridge, wait_for};

/// A node that works in the folder of a test, and keeps its ports when it restarts.
pub struct Node {
    server: Server,
    pub replication_port: u16,
}

fn launch(folder: &Directory, flags: &[&str]) -> Launch {
    let program = Bridge::program().with_file_name("ringcached");
    assert!(program.exists(), "ringcached is not built: run `cargo build` first");
    let flags = [&["-v", "-t", "2", "-m", "256"], flags].concat();
    let (listen, working_directory) = (Listen::Port(free_port()), Some(folder.path().into()));
    Launch { listen, working_directory, ..Launch::new(program, Directory::create(), &flags) }
}

impl Node {
    pub fn start(folder: &Directory, flags: &[&str]) -> Self {
        let replication_port = free_port();
        let own = ["--replication-port", &replication_port.to_string()];
        let server = Server::start(launch(folder, &[&own, flags].concat()));
        Self { server, replication_port }
    }

    /// Starts three nodes as a cluster. Their secret is in the file `secret`.
    pub fn cluster(folder: &Directory, flags: &[&str]) -> Vec<Self> {
        Self::cluster_with_secret(folder, "a secret that only these tests use", flags)
    }

    pub fn cluster_with_secret(folder: &Directory, secret: &str, flags: &[&str]) -> Vec<Self> {
        Self::cluster_of(3, folder, secret, flags)
    }

    pub fn cluster_of(count: usize, folder: &Directory, secret: &str, flags: &[&str]) -> Vec<Self> {
        folder.write_secret("secret", secret);
        let flags = [&["--replication-secret", "secret"], flags].concat();
        let mut cluster = Cluster::of(count, launch(folder, &flags));
        cluster.form();
        let nodes = cluster.nodes.into_iter().zip(cluster.ports);
        nodes.map(|(server, replication_port)| Self { server, replication_port }).collect()
    }

    /// The `from` line of a pipeline that reads this node. `more` are settings after a comma.
    pub fn as_source(&self, more: &str) -> String {
        format!("from = {{ type = 'cache', nodes = ['{}']{more} }}", self.link_address())
    }

    /// Waits until the cluster announces `port` to clients. A new one announces the nodes' own.
    pub fn wait_until_announced(&self, port: u16) {
        wait_for("the announced address", || {
            let mut client = self.connect();
            client.send("config get cluster\r\n");
            let reply = client.receive_until(b"END\r\n");
            String::from_utf8_lossy(&reply).contains(&format!("|{port}"))
        });
    }

    #[track_caller]
    pub fn wait_for_value(&self, key: &str, value: Option<&str>) {
        let what = format!("{key} = {:.40}", value.unwrap_or("nothing"));
        wait_for(&what, || self.connect().get(key).as_deref() == value);
    }

    pub fn link_address(&self) -> String {
        format!("127.0.0.1:{}", self.replication_port)
    }

    /// The `to` line of a pipeline that writes to this node.
    pub fn as_target(&self) -> String {
        format!("to = {{ type = 'cache', servers = ['{}'] }}", self.address())
    }
}

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Server {
        &mut self.server
    }
}
