//! TLS for clients: versions, certificates on both sides, listeners, reloads, limits, invalid
//! input.

use std::fs::File;
use std::io::Write;
use std::net::TcpStream;
use std::process::Command;

use rustls::version;

use crate::certificates::{Authority, TlsSettings};
use crate::frames::{Frame, code};
use crate::server::{Connection, Server, ServerAddress, run_ringcached};
use crate::wait::{await_some, await_that, await_value};

#[test]
fn every_protocol_works_with_both_tls_versions() {
    let authority = Authority::create();
    for workers in ["1", "2"] {
        let server = authority.server("", &["-t", workers]);
        for version in [&version::TLS12, &version::TLS13] {
            let mut connection = authority.client().version(version).connect(server.port());
            assert_eq!(connection.ask("set a 0 0 5\r\nhello"), "STORED");
            assert_eq!(connection.ask("mg a v"), "VA 5");
            assert_eq!(connection.receive(7), b"hello\r\n");
            let mut binary = authority.client().version(version).connect(server.port());
            binary.send(Frame::request(code::NOOP).bytes());
            let expected = Frame::response(code::NOOP).bytes();
            assert_eq!(binary.receive(expected.len()), expected);
        }
    }
}

#[test]
fn pipelines_keep_their_order() {
    let authority = Authority::create();
    let server = authority.server("", &["-t", "2"]);
    let mut connection = authority.client().connect(server.port());
    let requests: String = (0..500)
        .map(|n| format!("set key{n} 0 0 {}\r\n{n}\r\nget key{n}\r\n", n.to_string().len()))
        .collect();
    let replies: String = (0..500)
        .map(|n| format!("STORED\r\nVALUE key{n} 0 {}\r\n{n}\r\nEND\r\n", n.to_string().len()))
        .collect();
    connection.send(requests);
    assert_eq!(String::from_utf8_lossy(&connection.receive(replies.len())), replies);
}

#[test]
fn values_of_every_size_are_returned_unchanged() {
    let authority = Authority::create();
    for options in ["", "ssl_wbuf_size=100"] {
        let server = authority.server(options, &["-t", "2", "-I", "4m"]);
        let mut connection = authority.client().connect(server.port());
        for size in [0, 1, 16_000, 16_384, 16_385, 70_000, 3_000_000] {
            let value: Vec<u8> = (0..size).map(|at| (at * 31 % 251) as u8).collect();
            connection
                .send([format!("set big 0 0 {size}\r\n").as_bytes(), &value, b"\r\n"].concat());
            assert_eq!(connection.receive(8), b"STORED\r\n");
            connection.send("get big\r\nget big\r\nget big\r\n");
            for _ in 0..3 {
                let head = format!("VALUE big 0 {size}\r\n");
                let reply = connection.receive(head.len() + size + 7);
                assert!(reply.starts_with(head.as_bytes()) && reply.ends_with(b"\r\nEND\r\n"));
                assert!(
                    reply[head.len()..][..size] == value,
                    "a value of {size} bytes has changed"
                );
            }
        }
    }
}

#[test]
fn certificates_of_clients() {
    let authority = Authority::create();
    let untrusted = Authority::create();
    let (good, expired, foreign) = (authority.sign(), authority.sign_until(2001), untrusted.sign());
    let clients = [
        ("none", authority.client()),
        ("good", authority.client().identity(&good)),
        ("expired", authority.client().identity(&expired)),
        ("foreign", authority.client().identity(&foreign)),
    ];
    // The clients that are accepted in each mode.
    let table: [(u8, &[&str]); 4] = [
        (0, &["none", "good", "expired", "foreign"]),
        (1, &["none", "good"]),
        (2, &["good"]),
        (3, &["good"]),
    ];
    for (mode, accepted) in table {
        let options = format!("{},ssl_verify_mode={mode}", authority.trust());
        let server = authority.server(&options, &[]);
        for (name, client) in clients {
            for version in [&version::TLS12, &version::TLS13] {
                let reply = client.version(version).connect(server.port()).try_ask("mn");
                assert_eq!(
                    reply.is_ok(),
                    accepted.contains(&name),
                    "mode {mode}, {name}, {version:?}: {reply:?}"
                );
            }
        }
        if mode > 0 {
            await_that("the refusal is reported", || {
                server.stderr().contains("TLS handshake failed")
            });
        }
    }
}

#[test]
fn listeners_of_every_kind() {
    let authority = Authority::create();
    let good = authority.sign();
    let options = authority.options(&format!("{},ssl_verify_mode=1", authority.trust()));
    let listen = "notls:127.0.0.1:0,btls:127.0.0.1:0;mtls:proto[ascii]:127.0.0.1:0";
    let server = Server::ringcached(&["-Z", "-l", listen, "-o", &options]);
    let [flags, plain, server_only, mutual] = server.ports()[..] else {
        panic!("{:?}", server.ports())
    };
    let works = |client: TlsSettings<'_>, port| client.connect(port).try_ask("mn").is_ok();
    assert!(works(authority.client(), flags) && works(authority.client(), server_only));
    assert!(!works(authority.client(), mutual));
    assert!(works(authority.client().identity(&good), mutual));
    let mut connection =
        Connection::open(&ServerAddress::Tcp(([127, 0, 0, 1], plain).into())).unwrap();
    assert_eq!(connection.ask("mn"), "MN");
    assert!(!works(authority.client(), plain), "no TLS on a port without TLS");
}

#[test]
fn new_certificates_apply_to_new_connections() {
    let authority = Authority::create();
    let server = authority.server("", &["-t", "2", "-v"]);
    let mut old = authority.client().connect(server.port());
    assert_eq!(old.ask("mn"), "MN");
    let by_command: fn(&Server, &Authority) = |server, authority| {
        assert_eq!(authority.client().connect(server.port()).ask("refresh_certs"), "OK");
    };
    let by_signal: fn(&Server, &Authority) = |server, _| {
        server.signal("HUP");
        await_that("SIGHUP takes effect", || server.stderr().contains("certificates read"));
    };
    for refresh in [by_command, by_signal] {
        let next = authority.sign();
        authority.install(&next);
        refresh(&server, &authority);
        let mut new = authority.client().connect(server.port());
        assert_eq!(new.ask("mn"), "MN");
        assert!(new.peer() == next.certificate && old.peer() != next.certificate);
        assert_eq!(old.ask("mn"), "MN", "an existing connection remains");
    }

    let before = authority.client().connect(server.port()).stat("stats", "ssl_handshake_errors");
    let last = authority.sign();
    authority.write("chain.pem", "no certificate");
    let refused = old.ask("refresh_certs");
    assert!(refused.starts_with("Error loading the certificate chain: "), "{refused}");
    server.signal("HUP");
    await_that("the invalid file is reported", || {
        server.stderr().contains("the previous certificates stay in use")
    });
    let mut new = authority.client().connect(server.port());
    assert_eq!(new.ask("mn"), "MN");
    assert!(new.peer() != last.certificate);
    assert_eq!(new.stat("stats", "ssl_handshake_errors"), before);
}

/// Goal: other clients do not wait while certificates are read. Method: for a second, the file is a
/// pipe without data.
#[test]
fn refresh_certs_delays_no_other_client() {
    let authority = Authority::create();
    let server = authority.server("", &["-t", "1"]);
    let [mut operator, mut client] = [(); 2].map(|()| authority.client().connect(server.port()));
    assert_eq!((operator.ask("mn"), client.ask("mn")), ("MN".into(), "MN".into()));
    let path = authority.path("chain.pem");
    std::fs::remove_file(&path).expect("it was installed");
    assert!(Command::new("mkfifo").arg(&path).status().expect("coreutils are installed").success());
    let _silent =
        File::options().read(true).write(true).open(&path).expect("both ends of the pipe");
    // A busy machine may be too slow in one attempt. A blocked worker is too slow in all of them.
    await_that("more than 10 requests are answered during a reload", || {
        operator.send("refresh_certs\r\n");
        operator.socket().set_nonblocking(true).expect("an open socket");
        let mut is_pending = || operator.socket().peek(&mut [0]).is_err();
        let answers = (0..).take_while(|_| client.ask("mn") == "MN" && is_pending()).count();
        operator.socket().set_nonblocking(false).expect("an open socket");
        assert!(operator.ask("mn").starts_with("Error loading the certificate chain: "));
        assert_eq!(operator.receive(4), b"MN\r\n", "the connection continues");
        answers > 10
    });
}

#[test]
fn plain_text_and_tls_on_the_wrong_port_are_refused() {
    let authority = Authority::create();
    let options = authority.options("");
    let server = Server::ringcached(&["-Z", "-o", &options, "-l", "notls:127.0.0.1:0"]);
    let [encrypted, plain] = server.ports()[..] else { panic!("{:?}", server.ports()) };
    let mut established = authority.client().connect(encrypted);
    assert_eq!(established.ask("mn"), "MN");

    let mut text =
        Connection::open(&ServerAddress::Tcp(([127, 0, 0, 1], encrypted).into())).unwrap();
    text.send("get a\r\n");
    assert_eq!(text.receive_to_end(), b"", "plain text gets no reply");
    await_that("plain text is reported", || {
        server.stderr().contains("the received data is not TLS")
    });

    let mut other = authority.client().connect(plain);
    assert!(other.try_ask("mn").is_err());
    await_that("TLS is reported", || server.stderr().contains("TLS on a port without TLS"));
    assert_eq!(established.ask("mn"), "MN", "other connections are not affected");
    assert_eq!(established.stat("stats", "ssl_handshake_errors").as_deref(), Some("1"));
}

#[test]
fn an_invalid_tls_record_ends_only_its_connection() {
    let authority = Authority::create();
    let server = authority.server("", &["-t", "2"]);
    let mut established = authority.client().connect(server.port());
    assert_eq!(established.ask("set a 0 0 1\r\nx"), "STORED");

    // Half of a ClientHello.
    let mut hello = Vec::new();
    authority.client().new_session().write_tls(&mut hello).expect("writing to a Vec can't fail");
    let mut half = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    half.write_all(&hello[..hello.len() / 2]).unwrap();
    drop(half);

    // An unencrypted record on an established connection, and an incomplete record.
    let mut damaged = authority.client().connect(server.port());
    assert_eq!(damaged.ask("mn"), "MN");
    damaged.socket().write_all(&[0x17, 3, 3, 0, 32]).unwrap();
    damaged.socket().write_all(&[7; 32]).unwrap();
    assert!(damaged.try_ask("delete a").is_err());
    let mut torn = authority.client().connect(server.port());
    assert_eq!(torn.ask("mn"), "MN");
    torn.socket().write_all(&[0x17, 3, 3, 0, 32, 7, 7]).unwrap();
    drop(torn);

    await_that("the corrupted record is reported", || {
        server.stderr().contains("TLS connection failed")
    });
    assert_eq!(established.ask("get a"), "VALUE a 0 1");
    established.receive(8);
    let stat = |name| authority.client().connect(server.port()).stat("stats", name);
    assert_eq!(stat("ssl_proto_errors").as_deref(), Some("1"));
    await_that("half of a ClientHello is counted", || {
        stat("ssl_handshake_errors").as_deref() == Some("1")
    });
    await_that("closed connections are no longer counted", || {
        stat("curr_connections").as_deref() == Some("2")
    });
}

#[test]
fn limits_hold_for_encrypted_connections() {
    let authority = Authority::create();
    let server = authority.server("idle_timeout=1000,relaxed_privileges", &["-c", "2"]);
    let connect = || {
        let mut connection = authority.client().connect(server.port());
        connection.try_ask("mn").is_ok().then_some(connection)
    };
    // The probe that waits for the server may still be counted.
    let pair = || connect().and_then(|one| Some((one, connect()?)));
    let (mut one, mut two) = await_some("there is room for two", pair);
    assert!(connect().is_none(), "there is room for more");
    for _ in 0..4 {
        assert_eq!(one.ask("debugtime 300"), "OK");
    }
    assert_eq!(two.receive_to_end(), b"", "idle for too long");
    assert_eq!(one.stat("stats", "idle_kicks").as_deref(), Some("1"));
    await_some("there is room again", connect);
}

/// Goal: `-R` counts the requests per receive, not per TLS record.
#[test]
fn many_tls_records_do_not_bypass_the_request_limit() {
    let authority = Authority::create();
    let server = authority.server("", &["-t", "1", "-R", "2"]);
    let mut connection = authority.client().connect(server.port());
    assert_eq!(connection.ask("mn"), "MN");
    connection.send_records(&["mn\r\n"; 20]);
    assert_eq!(connection.receive(20 * 4), b"MN\r\n".repeat(20));
    let yields: u64 =
        connection.stat("stats", "conn_yields").expect("a statistic").parse().expect("a number");
    assert!(yields > 0, "twenty records, two requests each turn");
}

#[test]
fn logins_are_required_over_tls_too() {
    let authority = Authority::create();
    let users = authority.write("users", "ann:secret\n");
    let server = authority.server("", &["-Y", &users]);
    let mut connection = authority.client().connect(server.port());
    assert_eq!(connection.ask("get a"), "CLIENT_ERROR unauthenticated");
    assert_eq!(connection.ask("set a 0 0 10\r\nann secret"), "STORED");
    assert_eq!(connection.ask("mn"), "MN");

    let options = authority.options("");
    let flags = ["-Z", "-o", &options, "-S"];
    let server = Server::ringcached_with_file("MEMCACHED_SASL_PWDB", users.as_ref(), &flags);
    let mut connection = authority.client().connect(server.port());
    connection.send(Frame::request(code::SASL_AUTH).key("PLAIN").value("\0ann\0secret").bytes());
    let expected = Frame::response(code::SASL_AUTH).value("Authenticated").bytes();
    assert_eq!(connection.receive(expected.len()), expected);
}

#[test]
fn quit_and_shutdown_send_close_notify() {
    let authority = Authority::create();
    let mut server = authority.server("", &["-A", "-t", "2"]);
    let mut connection = authority.client().connect(server.port());
    connection.send("mn\r\nquit\r\n");
    assert_eq!(connection.receive_to_end(), b"MN\r\n");
    let mut waiting = authority.client().connect(server.port());
    assert_eq!(waiting.ask("mn"), "MN");
    authority.client().connect(server.port()).send("shutdown\r\n");
    assert_eq!(waiting.receive_to_end(), b"");
    assert_eq!(server.wait().code(), Some(0));
}

#[test]
fn settings_and_statistics_show_tls() {
    let authority = Authority::create();
    let options = "ssl_session_cache,ssl_min_version=3,ssl_ciphers=TLS_AES_128_GCM_SHA256";
    let server = authority.server(options, &["-l", "notls:127.0.0.1:0"]);
    assert!(
        authority.client().version(&version::TLS12).connect(server.port()).try_ask("mn").is_err(),
        "1.3 is the minimum"
    );
    let mut connection = authority.client().connect(server.port());
    let chain = authority.path("chain.pem");
    for (name, value) in [
        ("ssl_enabled", "yes"),
        ("ssl_chain_cert", chain.to_str().expect("UTF-8")),
        ("ssl_session_cache", "yes"),
        ("ssl_min_version", "tlsv1.3"),
        ("ssl_ciphers", "TLS_AES_128_GCM_SHA256"),
    ] {
        assert_eq!(connection.stat("stats settings", name).as_deref(), Some(value), "{name}");
    }
    assert_eq!(connection.stat("stats", "ssl_new_sessions").as_deref(), Some("1"));
    let since =
        connection.stat("stats", "time_since_server_cert_refresh").expect("the statistic exists");
    assert!(since.parse::<u32>().is_ok_and(|seconds| seconds < 100), "{since}");
    assert_eq!(connection.ask("stats reset"), "RESET");
    assert_eq!(connection.stat("stats", "ssl_new_sessions").as_deref(), Some("0"));
}

#[test]
fn invalid_configurations_are_refused() {
    let authority = Authority::create();
    let other = Authority::create();
    let file = |authority: &Authority, name| authority.path(name).display().to_string();
    let (chain, key) = (file(&authority, "chain.pem"), file(&authority, "key.pem"));
    let garbage = authority
        .write("garbage", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    let foreign = file(&other, "key.pem");
    for (options, reason) in [
        ("modern".to_owned(), "Error loading the certificate chain: no file specified"),
        (format!("ssl_chain_cert=/no/such/file,ssl_key={key}"), "/no/such/file"),
        (format!("ssl_chain_cert={key},ssl_key={key}"), "there is no certificate in it"),
        (format!("ssl_chain_cert={garbage},ssl_key={key}"), "Error validating the certificate"),
        (format!("ssl_chain_cert={chain}"), "there is no key in it"),
        (
            format!("ssl_chain_cert={chain},ssl_key=/no/such/file"),
            "Error loading the key: /no/such/file",
        ),
        (format!("ssl_chain_cert={chain},ssl_key={chain}"), "Error loading the key"),
        (
            format!("ssl_chain_cert={chain},ssl_key={key},ssl_keyformat=DER"),
            "Error loading the key",
        ),
        (format!("ssl_chain_cert={chain},ssl_key={foreign}"), "Error validating the certificate"),
        (authority.options("ssl_verify_mode=2"), "ssl_ca_cert is needed"),
        (authority.options(&format!("ssl_ca_cert={key}")), "Error loading the CA certificate"),
        (authority.options("ssl_ciphers=NULL"), "Error setting the provided cipher(s): NULL"),
    ] {
        let output = run_ringcached(&["-Z", "-l", "127.0.0.1", "-p", "-1", "-o", &options]);
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(64), "{options}: {text}");
        assert!(text.contains(reason), "{options}: {text}");
    }
    let output = run_ringcached(&["--enable-ssl", "--version"]);
    assert_eq!((output.status.code(), output.stdout), (Some(0), b"memcached 1.6.45\n".to_vec()));
}

/// Goal: a client that never reads cannot hide memory in encrypted replies.
#[test]
fn an_encrypted_send_counts_as_held_memory() {
    const VALUE_BYTES: usize = 15_000_000;
    let authority = Authority::create();
    let server = authority.server("ssl_wbuf_size=16384", &["-m", "1024", "-I", "16m"]);
    let [mut reader, mut observer] = [(); 2].map(|()| authority.client().connect(server.port()));
    let set = format!("set large 0 0 {VALUE_BYTES}\r\n{}", "x".repeat(VALUE_BYTES));
    assert_eq!(observer.ask(&set), "STORED");
    reader.send("get large\r\n");
    let mut held = || observer.stat("stats", "ringcache_held_buffer_bytes")?.parse::<usize>().ok();
    // The node frees the part of the reply that the kernel has accepted.
    let in_sockets = || bytes_in_sockets(server.port());
    await_that("the reply has reached the socket", || in_sockets() > 10_000);
    await_value(|| Some(held()? + in_sockets()), |bytes| *bytes >= Some(VALUE_BYTES));
}

/// The bytes in the queues of both ends of all connections to `port`.
fn bytes_in_sockets(port: u16) -> usize {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux has this file");
    let sockets = table.lines().filter(|line| line.contains(&format!(":{port:04X} ")));
    // The fifth column has the send queue and the receive queue, in hexadecimal.
    let queues = sockets.filter_map(|line| line.split_whitespace().nth(4));
    let lengths = queues.flat_map(|both| both.split(':'));
    lengths.map(|length| usize::from_str_radix(length, 16).expect("a number")).sum()
}
