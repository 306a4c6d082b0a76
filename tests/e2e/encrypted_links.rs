//! TLS between nodes: encrypted links and comparisons, and clients without a valid certificate.

use ringcache_test_support::proxy::Proxy;
use ringcache_test_support::records::{await_equal, records, write_some};
use ringcache_test_support::text;
use serde_json::Value;

use crate::certificates::Authority;
use crate::server::{REPLY_TIMEOUT, Server};
use crate::wait::{await_that, poll};

/// Waits until a node's log has all of these words on one line.
fn await_log(node: &Server, words: &[&str]) {
    poll(
        REPLY_TIMEOUT,
        || node.stderr(),
        |log| log.lines().any(|line| words.iter().all(|word| line.contains(word))),
    )
    .unwrap();
}

fn flags<'a>(tls: &'a [String], more: &[&'a str]) -> Vec<&'a str> {
    tls.iter().map(String::as_str).chain(more.iter().copied()).collect()
}

#[test]
fn an_encrypted_replica_is_equal_after_an_interruption() {
    let authority = Authority::create();
    let tls = authority.link_flags();
    for (ours, theirs) in [("1", "2"), ("2", "1")] {
        let primary = Server::primary(&flags(&tls, &["-t", ours, "-m", "256", "-I", "64m"]));
        let mut connection = primary.connect();
        write_some(&mut connection, 0, 3_000);
        for (key, size) in [("large", 1_500_000), ("huge", 40_000_000)] {
            let period: Vec<u8> = (0..23).map(|at| b'a' + (at * 31 % 23) as u8).collect();
            let mut value = period.repeat(size / period.len() + 1);
            value.truncate(size);
            connection
                .send([format!("set {key} 0 0 {size}\r\n").as_bytes(), &value, b"\r\n"].concat());
            assert_eq!(connection.receive(8), b"STORED\r\n");
        }
        let proxy = Proxy::start(primary.replication_port());
        let replica = Server::replica_of(
            proxy.port(),
            &flags(&tls, &["-t", theirs, "-m", "256", "-I", "64m"]),
        );
        await_equal(&primary, &replica);
        await_that("the copy is complete", || {
            !replica.status()["replication"]["position"].is_null()
        });
        let sent =
            |name: &str| primary.connect().stat("stats replication", name).expect("a number");
        let before: u64 = sent("record_bytes").parse().expect("a number");
        proxy.cut();
        write_some(&mut connection, 10_000, 50);
        await_equal(&primary, &replica);
        assert_eq!(sent("resumes"), ours, "one for each shard");
        let after: u64 = sent("record_bytes").parse().expect("a number");
        assert!(after - before < 100_000, "only what changed: {}", after - before);
        // Every byte that a client reads from the replica was sent over TLS.
        let [ours, theirs] = [&primary, &replica].map(|node| {
            let mut connection = node.connect();
            connection.send("get huge\r\n");
            connection.receive("VALUE huge 0 40000000\r\n".len() + 40_000_000 + 7)
        });
        assert!(ours == theirs);
        // Deletes, touches and their acknowledgements are sent in both directions while large
        // values are in flight.
        let verified = replica.ringctl(&["verify", "--json"]);
        assert_eq!(verified.status.code(), Some(0), "{}", text(&verified.stdout));
    }
}

/// Without TLS, a corrupted batch is requested again. With TLS, the link is closed and resumed.
#[test]
fn a_changed_byte_only_ends_an_encrypted_link() {
    let authority = Authority::create();
    let tls = authority.link_flags();
    let primary = Server::primary(&flags(&tls, &["-t", "2"]));
    let proxy = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(proxy.port(), &flags(&tls, &["-t", "1"]));
    write_some(&mut primary.connect(), 0, 1_000);
    await_equal(&primary, &replica);
    proxy.corrupt_every(10_000);
    let mut connection = primary.connect();
    for round in 0..20 {
        write_some(&mut connection, round * 300, 500);
    }
    await_log(&replica, &["link closed"]);
    proxy.corrupt_every(0);
    await_equal(&primary, &replica);
    assert_eq!(
        replica.connect().stat("stats replication", "damaged_batches").as_deref(),
        Some("0")
    );
}

#[test]
fn nodes_without_a_valid_certificate_are_refused() {
    let (authority, untrusted) = (Authority::create(), Authority::create());
    let tls = authority.link_flags();
    let primary = Server::primary(&flags(&tls, &[]));
    let of = primary.replication_port();
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    // Each node stops before the next one starts, because the primary logs only one refusal per
    // second.
    let serves = |node: Server| {
        assert_eq!(node.ask("get k"), "END", "it serves clients, but has no records")
    };

    // A replica that trusts another authority refuses the primary's certificate.
    let other = Server::replica_of(of, &flags(&untrusted.link_flags(), &[]));
    await_log(&other, &["cannot connect", "TLS handshake failed: invalid peer certificate"]);
    serves(other);
    // A replica with a certificate of another authority is refused.
    let foreign = untrusted.peer_flags("--replication-tls", &authority);
    let foreign = Server::replica_of(of, &flags(&foreign, &[]));
    await_log(&primary, &["link refused", "TLS handshake failed: invalid peer certificate"]);
    await_log(&foreign, &["cannot connect", "received fatal alert"]);
    serves(foreign);

    let late = Authority::create();
    late.install(&late.sign_until(2001));
    let late_flags = late.link_flags();
    let expired = Server::primary(&flags(&late_flags, &[]));
    let late_replica = Server::replica_of(expired.replication_port(), &flags(&late_flags, &[]));
    await_log(&late_replica, &["cannot connect", "certificate expired"]);
    serves(late_replica);

    // No certificate at all. This needs a special client, because a node always sends one.
    // It retries, because its refusal is not logged in the same second as an earlier one.
    await_that("the refusal is logged", || {
        assert!(authority.client().connect(of).try_ask("RINGLINK").is_err());
        primary.stderr().contains("peer sent no certificates")
    });
    await_log(&primary, &["link refused", "peer sent no certificates"]);

    let clear = Server::replica_of(of, &[]);
    await_log(&primary, &["link refused", "the received data is not TLS"]);
    await_log(&clear, &["cannot connect", "closed the connection"]);
    serves(clear);
    let clear_primary = Server::primary(&[]);
    let encrypted = Server::replica_of(clear_primary.replication_port(), &flags(&tls, &[]));
    await_log(&clear_primary, &["link refused", "speaks TLS", "--replication-tls-cert"]);
    await_log(&encrypted, &["cannot connect", "closed the connection"]);
    serves(encrypted);

    let good = Server::replica_of(of, &flags(&tls, &[]));
    await_equal(&primary, &good);
    assert_eq!(good.ask("mg k v"), "VA 1");
}

#[test]
fn the_secret_is_required_over_tls_too() {
    let authority = Authority::create();
    let (right, wrong) =
        (authority.write("right", "open sesame"), authority.write("wrong", "open barley"));
    let tls = authority.link_flags();
    let primary = Server::primary(&flags(&tls, &["--replication-secret", &right]));
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    let refused = Server::replica_of(
        primary.replication_port(),
        &flags(&tls, &["--replication-secret", &wrong]),
    );
    await_log(&refused, &["cannot connect", "does not have the same secret"]);
    let good = Server::replica_of(
        primary.replication_port(),
        &flags(&tls, &["--replication-secret", &right]),
    );
    await_equal(&primary, &good);
}

#[test]
fn nodes_are_compared_over_tls_from_both_sides() {
    let authority = Authority::create();
    let tls = authority.link_flags();
    let primary = Server::primary(&flags(&tls, &["-t", "2"]));
    write_some(&mut primary.connect(), 0, 5_000);
    let replica = Server::replica_of(primary.replication_port(), &flags(&tls, &["-t", "1"]));
    await_equal(&primary, &replica);
    let with = format!("127.0.0.1:{}", replica.replication_port());
    for (node, arguments) in
        [(&replica, vec!["verify"]), (&primary, vec!["verify", "--with", &with])]
    {
        let output = node.ringctl(&[&["--json"], &arguments[..]].concat());
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(
            (output.status.code(), &report["equal"]),
            (Some(0), &Value::Bool(true)),
            "{report:#}"
        );
        assert_eq!(report["primary_records"], records(&primary).len());
    }
    let clear = Server::primary(&[]);
    let output = clear.ringctl(&["verify", "--with", &with]);
    assert_eq!(output.status.code(), Some(1));
    await_log(&replica, &["link refused", "the received data is not TLS"]);
}

#[test]
fn new_certificates_apply_to_new_links() {
    let authority = Authority::create();
    let tls = authority.link_flags();
    let primary = Server::primary(&flags(&tls, &[]));
    let proxy = Proxy::start(primary.replication_port());
    let replica = Server::replica_of(proxy.port(), &flags(&tls, &[]));
    assert_eq!(primary.ask("set k 0 0 1\r\nx"), "STORED");
    await_equal(&primary, &replica);
    let served_certificate = || {
        let own = authority.sign();
        let mut connection = authority.client().identity(&own).connect(primary.replication_port());
        // The client is not a node, and is refused after the handshake.
        assert!(connection.try_ask("who are you?").is_err());
        connection.peer()
    };
    let next = authority.sign();
    authority.install(&next);
    assert!(served_certificate() != next.certificate, "it was not read yet");
    for node in [&primary, &replica] {
        node.signal("HUP");
        await_log(node, &["SIGHUP: certificates for other nodes read"]);
    }
    assert!(served_certificate() == next.certificate);
    assert_eq!(primary.ask("set k 0 0 1\r\ny"), "STORED");
    await_equal(&primary, &replica);
    assert!(!replica.stderr().contains("link closed"), "an existing link remains");
    proxy.cut();
    assert_eq!(primary.ask("set k 0 0 1\r\nz"), "STORED");
    await_equal(&primary, &replica);

    authority.write("chain.pem", "no certificate");
    primary.signal("HUP");
    await_log(&primary, &["SIGHUP", "no certificate in it", "stay in use"]);
    assert!(served_certificate() == next.certificate);
}
