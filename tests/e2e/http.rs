//! The port of `--http`: probes, access control, and attacks.

use std::io::{Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringcache_http::limits::CONNECTIONS_MAX;
use ringcache_test_support::cluster::{Cluster, status};
use ringcache_test_support::http::{await_ready, connect, exchange, get, http_port};

use crate::certificates::Authority;
use crate::server::Server;
use crate::wait::await_value;

#[test]
fn a_replica_without_its_primary_is_alive_but_not_ready() {
    let alone = Server::ringcached(&["--http", "-1"]);
    assert_eq!(get(&alone, "/readyz", &[]), (200, "ok\n".to_owned()));
    let replica = Server::ringcached(&["--http", "-1", "--replica-of", "127.0.0.1:1"]);
    assert_eq!(get(&replica, "/healthz", &[]).0, 200);
    assert_eq!(get(&replica, "/readyz", &[]), (503, "the replica is not in sync\n".to_owned()));
}

/// Goal: a supervisor that only waits for `/readyz` between two restarts loses no record.
#[test]
fn a_restarted_node_is_ready_when_it_is_in_sync() {
    let flags = ["--http", "-1", "--replicas", "1", "--replication-mode", "semi-sync", "-t", "1"];
    let mut nodes = Cluster::new(4, &flags);
    nodes.start(0);
    assert_eq!(get(nodes.node(0), "/readyz", &[]).0, 503);
    (1..4).for_each(|at| nodes.start(at));
    nodes.running().for_each(await_ready);
    let mut client = nodes.node(0).connect();
    for key in 0..100 {
        await_value(|| client.ask(&format!("set {key} 0 0 1\r\nx")), |reply| reply == "STORED");
    }
    for at in 0..4 {
        nodes.kill(at);
        nodes.start(at);
        nodes.running().for_each(await_ready);
    }
    let mut client = nodes.node(0).connect();
    for key in 0..100 {
        let reply = await_value(|| client.ask(&format!("mg {key}")), |reply| reply.len() == 2);
        assert_eq!(reply, "HD", "{key}: {}", status(nodes.node(0)));
    }
}

fn login(user_and_password: &str) -> String {
    format!("Authorization: Basic {}", STANDARD.encode(user_and_password))
}

/// The statuses of a probe, the metrics, the page and its data.
fn statuses(server: &Server, header: &str) -> [u16; 4] {
    ["/healthz", "/metrics", "/", "/api/overview"].map(|path| get(server, path, &[header]).0)
}

#[test]
fn a_password_works_as_editors_save_it() {
    let files = Authority::create();
    let path = files.write("password", "");
    let utf16 = "\u{feff}mine\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let contents: [Vec<u8>; 3] = ["\u{feff}mine\r\n".into(), "# ours\n\nmine \n".into(), utf16];
    for content in contents {
        std::fs::write(&path, &content).expect("the file is writable");
        for flag in ["--http-password", "--replication-secret"] {
            let flags = ["--http", "-1", "--replication-port", "-1", flag, &path];
            let server = Server::ringcached(&flags);
            let status = |password: &str| get(&server, "/", &[&login(&format!(":{password}"))]).0;
            assert_eq!([status("mine"), status("# ours"), status("")], [200, 401, 401], "{flag}");
            if let Ok(whole) = str::from_utf8(content.trim_ascii()) {
                assert_eq!(status(whole), 200, "{flag}: a script may send the file as it is");
            }
            let is_reported = server.stderr().contains("as part of the secret");
            assert_eq!(is_reported, flag == "--replication-secret", "{}", server.stderr());
        }
    }
}

#[test]
fn secrets_and_users_are_asked_for() {
    let files = Authority::create();
    let [secret, users, own] = [("secret", "s3cret\n"), ("users", "ann:hers\n"), ("own", "mine")]
        .map(|(name, text)| files.write(name, text));
    let with_secret = ["--http", "-1", "--replication-port", "-1", "--replication-secret", &secret];
    for (flags, right, wrong, metrics) in [
        (&[][..], "any:s3cret", "any:s3cre", 200),
        (&["-Y", &users], "ann:hers", "bob:hers", 401),
        (&["--http-password", &own], ":mine", "any:s3cret", 401),
        (&["--http-password", &own, "-Y", &users], ":mine", "ann:hers", 401),
    ] {
        let server = Server::ringcached(&[&with_secret, flags].concat());
        assert_eq!(statuses(&server, &login(right)), [200; 4], "{flags:?}");
        for header in ["Accept: */*", &login(wrong), &login(":")] {
            assert_eq!(statuses(&server, header), [200, metrics, 401, 401], "{flags:?} {header}");
        }
    }
}

#[test]
fn certificates_are_asked_for() {
    let authority = Authority::create();
    authority.install(&authority.sign());
    let (known, untrusted) = (authority.sign(), Authority::create().sign());
    let links = authority.link_flags();
    let links =
        [&["--http", "-1", "--replication-port", "-1"][..], &links.each_ref().map(String::as_str)]
            .concat();
    let mutual = format!("{},ssl_verify_mode=2", authority.trust());
    for (server, metrics, is_open) in [
        (authority.server("", &["--http", "-1"]), 200, true),
        (authority.server(&mutual, &["--http", "-1"]), 403, false),
        (authority.server("", &links), 200, false),
        (Server::ringcached(&links), 200, false),
    ] {
        assert_eq!(statuses(&server, "Accept: */*"), [200, metrics, 403, 403]);
        let client = authority.client();
        let served = [client.identity(&known), client.identity(&untrusted), client].map(|client| {
            let reply =
                client.connect(http_port(&server)).try_ask("GET /api/overview HTTP/1.1\r\n");
            reply.is_ok_and(|line| line.ends_with("200 OK"))
        });
        assert_eq!(served, [true, is_open, is_open]);
    }
}

#[test]
fn a_password_takes_the_place_of_a_client_certificate() {
    let authority = Authority::create();
    let folder = crate::server::Directory::create();
    let password = folder.write("password", "swordfish");
    let own = ["--http", "-1", "--replication-port", "-1", "--http-password"];
    let links = authority.link_flags();
    let links = links.each_ref().map(String::as_str);
    let server = Server::ringcached(&[&own[..], &[password.to_str().unwrap()], &links].concat());
    let login = format!("Authorization: Basic {}", STANDARD.encode("me:swordfish"));
    assert_eq!(statuses(&server, &login), [200; 4]);
    for (header, status) in [(&login[..], "200 OK"), ("Accept: */*", "401 Unauthorized")] {
        let request = format!("GET /api/overview HTTP/1.1\r\n{header}\r\n");
        let line = authority.client().connect(http_port(&server)).try_ask(&request).unwrap();
        assert!(line.ends_with(status), "{line}");
    }
}

#[test]
fn other_sites_and_foreign_names_are_refused() {
    let server = Server::ringcached(&["--http", "-1", "--http-name", "cache.example"]);
    for header in ["Host: localhost:1", "Host: [::1]:1", "Host: Cache.Example:1"] {
        assert_eq!(statuses(&server, header), [200; 4], "{header}");
    }
    assert_eq!(statuses(&server, "Host: cache.example.evil.example"), [200, 403, 403, 403]);
    for header in ["Origin: http://evil.example", "Sec-Fetch-Site: cross-site"] {
        assert_eq!(statuses(&server, header), [403; 4], "{header}");
    }
}

#[test]
fn invalid_requests_are_refused() {
    let server = Server::ringcached(&["--http", "-1"]);
    for path in ["/../../etc/passwd", "/%2e%2e/main.js", "//etc/passwd", "/healthz/../main.js"] {
        assert_eq!(get(&server, path, &[]).0, 404, "{path}");
    }
    assert_eq!(get(&server, "/api/overview?after=99999999999", &[]).0, 400);
    assert_eq!(get(&server, "/api/overview?after=4294967295&node=none", &[]).0, 200);
    assert_eq!(get(&server, "/", &[&format!("Cookie: {}", "x".repeat(50_000))]).0, 431);
    assert_eq!(get(&server, "/", &["A: b"; 200]).0, 431);
    for (request, status) in [
        ("POST / HTTP/1.0\r\nContent-Length: 99999999999\r\n\r\n", 405),
        ("stats\r\n\r\n", 400),
        ("\x16\x03\x01", 0),
    ] {
        assert_eq!(exchange(http_port(&server), request).0, status, "{request}");
    }
}

#[test]
fn slow_and_silent_connections_are_limited() {
    let server = Server::ringcached(&["--http", "-1", "-t", "1"]);
    let descriptors =
        || std::fs::read_dir(format!("/proc/{}/fd", server.pid())).expect("it runs").count();
    let before = (descriptors(), server.resident_bytes());
    let never_read = "GET /metrics HTTP/1.1\r\n\r\n".repeat(1000);
    let attack = |request: &str| {
        let mut socket = connect(http_port(&server));
        socket.write_all(request.as_bytes()).expect("it fits into the socket's buffer");
        socket
    };
    let mut sockets: Vec<_> =
        [&never_read, "", "GET / HTTP/1.1\r\nHo"].repeat(70).into_iter().map(attack).collect();
    assert_eq!(get(&server, "/metrics", &[]).0, 200);
    assert!(descriptors() <= before.0 + CONNECTIONS_MAX + 4, "{}", descriptors());
    assert_eq!(server.connect().ask("mn"), "MN");
    let mut half = sockets.pop().expect("the newest one, which only its timeout closes");
    assert_eq!(half.read(&mut [0]).ok(), Some(0));
    assert!(server.resident_bytes() < before.1 + (24 << 20));
}
