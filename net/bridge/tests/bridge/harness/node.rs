//! Starts `ringcached` as a single node or as a cluster.

use std::process::Command;

use super::{Bridge, Client, Folder, Process, free_port, wait_for};

pub struct Node {
    pub process: Process,
    pub port: u16,
    pub replication_port: u16,
}

fn program(name: &str) -> Command {
    let path = Bridge::program().with_file_name(name);
    assert!(path.exists(), "{name} is not built: run `cargo build` first");
    Command::new(path)
}

impl Node {
    pub fn start(folder: &Folder, flags: &[&str]) -> Self {
        Self::start_at(folder, free_port(), flags)
    }

    fn start_at(folder: &Folder, replication_port: u16, flags: &[&str]) -> Self {
        let port = free_port();
        let mut command = program("ringcached");
        command.args(["-v", "-l", "127.0.0.1", "-t", "2", "-m", "256", "-p", &port.to_string()]);
        command.args(["--replication-port", &replication_port.to_string()]).args(flags);
        let mut node = Self { process: Process::spawn(folder, command), port, replication_port };
        node.wait_until_listening(0);
        node
    }

    /// Starts three nodes as a cluster. Their secret is in the file `secret`.
    pub fn cluster(folder: &Folder, flags: &[&str]) -> Vec<Self> {
        Self::cluster_with_secret(folder, "a secret that only these tests use", flags)
    }

    pub fn cluster_with_secret(folder: &Folder, secret: &str, flags: &[&str]) -> Vec<Self> {
        folder.write_secret("secret", secret);
        let ports = [free_port(), free_port(), free_port()];
        let list = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
        let nodes = ports.map(|port| {
            let own = format!("--replication-secret secret --cluster {list} --cluster-dir {port}");
            Self::start_at(folder, port, &[&own.split(' ').collect::<Vec<_>>(), flags].concat())
        });
        for node in &nodes {
            let mut client = node.client();
            wait_for("the cluster", || {
                (0..20).all(|key| client.request(&format!("md {key}")) == "NF")
            });
        }
        nodes.into()
    }

    /// Kills the node with SIGKILL, and starts it again.
    pub fn restart(&mut self) {
        self.process.kill();
        self.wait_until_listening(self.process.log().len());
    }

    /// Reads the log, because the port of a killed node can accept connections for a moment.
    fn wait_until_listening(&mut self, earlier_log_bytes: usize) {
        self.process.wait_until_ready(|log| log[earlier_log_bytes..].contains("serving workers"));
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The `from` line of a pipeline that reads this node. `more` are settings after a comma.
    pub fn as_source(&self, more: &str) -> String {
        format!("from = {{ type = 'cache', nodes = ['{}']{more} }}", self.link_address())
    }

    pub fn link_address(&self) -> String {
        format!("127.0.0.1:{}", self.replication_port)
    }

    /// The `to` line of a pipeline that writes to this node.
    pub fn as_target(&self) -> String {
        format!("to = {{ type = 'cache', servers = ['{}'] }}", self.address())
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port)
    }

    /// Runs `ringctl`, and returns its standard output.
    pub fn control(&self, arguments: &[&str]) -> String {
        let output =
            program("ringctl").args(["-p", &self.port.to_string()]).args(arguments).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }
}
