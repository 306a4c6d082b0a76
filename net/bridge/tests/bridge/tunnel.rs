//! Links between nodes through the QUIC tunnel. `bench/links` moves slots through it, with loss.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::JoinHandle;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};

use crate::harness::{
    Bridge, DEADLINE, Node, Scenario, campaign, example, installed, millis, rounds,
};

/// The addresses of both ends. `free_port` holds the UDP port on 127.0.0.1.
fn addresses() -> (u16, String, String) {
    let port = free_port();
    (port, format!("127.0.0.1:{port}"), format!("127.0.0.2:{port}"))
}

fn write_certificate(folder: &Directory, name: &str) {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.2".to_owned()]).unwrap();
    folder.write(name, signed.cert.pem() + &signed.signing_key.serialize_pem());
}

fn tunnel(folder: &Directory, route: &str, own: &str, trusted: &str) -> Bridge {
    let mut command = Bridge::command();
    command.args(format!("tunnel {route} --cert {own} --key {own} --ca {trusted}").split(' '));
    let mut process = Process::spawn(folder.path(), command);
    process.wait_for_log("is running");
    Bridge { process }
}

#[test]
fn both_ends_need_a_trusted_certificate() {
    let (folder, (port, near, far)) = (Directory::create(), addresses());
    ["site", "stranger"].into_iter().for_each(|name| write_certificate(&folder, name));
    let node = Node::start(&folder, &[]);
    let _far = tunnel(&folder, &format!("--accept {far}={}", node.address()), "site", "site");
    let route = format!("--connect {near}={far}");
    for (own, trusted) in [("stranger", "site"), ("site", "stranger")] {
        let mut near_end = tunnel(&folder, &route, own, trusted);
        let mut stream = TcpStream::connect(&near).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        let _ = stream.write_all(b"ms intruder 1\r\nx\r\n");
        assert_eq!(stream.read(&mut [0]).unwrap_or(0), 0);
        near_end.process.wait_for_log("certificate");
    }
    let _near = tunnel(&folder, &route, "site", "site");
    let mut client = Connection::to_port(port);
    client.set("large", vec![7; 1_000_000]);
    assert!(client.get_bytes("large") == Some(vec![7; 1_000_000]));
    assert_eq!(client.get("intruder"), None);
}

struct TunnelScenario {
    primary: Node,
    far: Bridge,
    near: Bridge,
    replica: Node,
    writer: Option<JoinHandle<()>>,
}

impl Scenario for TunnelScenario {
    const VICTIMS: &[&str] = &["near end", "far end", "replica"];

    fn produce(&mut self, run: u64) {
        self.writer = Some(rounds::write(self.primary.port(), run, rounds::command));
    }

    fn kill(&mut self, victim: &str) {
        match victim {
            "near end" => self.near.restart(),
            "far end" => self.far.restart(),
            _ => self.replica.restart(),
        }
    }

    fn verify(&mut self, run: u64) {
        rounds::wait_for_round(&mut self.replica.connect(), run);
        self.writer.take().unwrap().join().unwrap();
    }
}

#[test]
fn kills_lose_nothing() {
    let (folder, (_, near, far)) = (Directory::create(), addresses());
    write_certificate(&folder, "site");
    let primary = Node::start(&folder, &[]);
    // Nothing listens on this address, so the records can only take the tunnel.
    let flags = ["--replica-of", "127.0.0.1:1", "--link-via", &format!("127.0.0.1:1={near}")];
    campaign(&mut TunnelScenario {
        far: tunnel(&folder, &format!("--accept {far}={}", primary.link_address()), "site", "site"),
        near: tunnel(&folder, &format!("--connect {near}={far}"), "site", "site"),
        replica: Node::start(&folder, &flags),
        primary,
        writer: None,
    });
}

#[test]
fn the_recipe_makes_certificates_and_ringctl_uses_the_route() {
    let (folder, (_, near, far)) = (Directory::create(), addresses());
    let Some(_) = installed("openssl") else { return };
    let recipe =
        example("security.md", "Creating certificates", "sh").replace("DNS:a", "IP:127.0.0.2");
    let mut shell = std::process::Command::new("sh");
    shell.args([
        "-ec",
        &format!("{recipe}\ncat node.pem node.key > site; cat nodes-ca.* > authority"),
    ]);
    assert!(Process::spawn(folder.path(), shell).wait().success());
    let (primary, route) = (Node::start(&folder, &[]), format!("127.0.0.1:1={near}"));
    let accept = format!("--accept {far}={}", primary.link_address());
    let mut near_end = tunnel(&folder, &format!("--connect {near}={far}"), "site", "nodes-ca.pem");
    let replica = Node::start(&folder, &["--replica-of", "127.0.0.1:1", "--link-via", &route]);
    let mistaken = tunnel(&folder, &accept, "authority", "nodes-ca.pem");
    near_end.process.wait_for_log("it is the certificate of an authority");
    drop(mistaken);

    let far_end = tunnel(&folder, &accept, "site", "nodes-ca.pem");
    primary.connect().set("a", "1");
    replica.wait_for_value("a", Some("1"));
    replica.control(&["verify"]);
    assert_eq!(replica.status()["replication"]["link_via"]["127.0.0.1:1"], *near);
    // A tunnel logs one error per second.
    std::thread::sleep(millis(2000));
    far_end.stop();
    near_end.process.wait_for_log("the other end is stopping");
}
