//! A node outlasts what it depends on: a log that nobody reads, and files that are replaced.

use std::fs;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use ringcache_test_support::certificates::Authority;
use ringcache_test_support::disk::Disk;
use ringcache_test_support::process::Signal;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use crate::server::{Directory, Launch, Server};
use crate::wait::{await_that, await_value};

#[test]
fn a_log_that_nobody_reads_stops_neither_clients_nor_the_stop() {
    let directory = Directory::create();
    let script = format!("mkfifo {0}; exec \"$@\" 2<>{0}", directory.path().join("log").display());
    let mut node = Server::wrapped(Command::new("sh").args(["-ec", &script, "sh"]), &["-vv"]);
    await_that("lines are dropped", || {
        (0..500).for_each(|_| assert_eq!(node.ask("mn"), "MN"));
        node.stat_number("ringcache_log_lines_dropped") > 0
    });
    node.stop_with(Signal::TERM).unwrap();
}

#[test]
fn certificates_are_loaded_when_their_files_are_complete() {
    let authority = Authority::create();
    authority.install(&authority.sign_until(2200));
    let [chain, key] =
        ["chain.pem", "key.pem"].map(|it| fs::read_to_string(authority.path(it)).unwrap());
    authority.install(&authority.sign());
    let links = authority.link_flags();
    let mut flags = vec!["--replication-port", "-1"];
    flags.extend(links.iter().map(String::as_str));
    let node = authority.server("", &flags);
    let years = || node.status()["certificate"]["seconds_left"].as_u64().unwrap() / 31_556_952;
    let before = years();
    for (text, reason) in [(&chain[..300], "chain.pem"), (&chain, "does not belong")] {
        authority.write("chain.pem", text);
        await_value(|| node.stderr(), |log| log.contains(reason));
        assert_eq!(authority.client().connect(node.port()).try_ask("mn").as_deref(), Ok("MN"));
    }
    // OpenSSL accepts a key of PKCS #8 under any label.
    authority.write("key.pem", &key.replace("PRIVATE", "RSA PRIVATE"));
    await_value(years, |years| *years >= before + 99);
    assert_eq!(node.stderr().matches("does not belong to the first").count(), 1);
}

#[test]
fn an_expired_certificate_replaces_no_valid_one() {
    let authority = Authority::create();
    authority.install(&authority.sign());
    let node = authority.server("", &[]);
    authority.install(&authority.sign_until(2001));
    await_value(|| node.stderr(), |log| log.contains("has expired; the previous"));
    assert_eq!(authority.client().connect(node.port()).try_ask("mn").as_deref(), Ok("MN"));
}

#[test]
fn a_full_volume_under_the_memory_file_is_named() {
    let volume = Directory::create();
    let Some(_disk) = Disk::mount(&volume, 32) else { return };
    let file = volume.path().join("memory").display().to_string();
    let node = Server::ringcached(&["-m", "16", "-t", "1", "-e", &file]);
    assert!(fs::write(volume.path().join("other"), vec![1; 32 << 20]).is_err());
    let (mut client, value) = (node.connect(), "x".repeat(10_000));
    for key in 0..1_500 {
        client.ask(&format!("set {key} 0 0 10000\r\n{value}"));
    }
    assert!(node.status()["memory_usable_bytes"].as_u64().is_some_and(|bytes| bytes < 16 << 20));
    await_value(|| node.stderr(), |log| log.contains("evicts before -m is full"));
}

/// Goal: a stop saves the records although the folder of the admin socket hangs.
#[test]
fn a_folder_that_hangs_does_not_hold_up_the_save() {
    let (launch, saved) = (Launch::ringcached(&[]), Directory::create());
    let Some(disk) = Disk::mount(&launch.directory, 16) else { return };
    let flags = ["-e", &saved.path().join("memory").display().to_string()].map(str::to_owned);
    let mut node = Server::start(Launch { flags: flags.into(), ..launch });
    assert_eq!(node.ask("set a 0 0 1\r\nx"), "STORED");
    disk.pause_during(|| {
        node.signal("USR1");
        await_that("the records are saved", || saved.path().join("memory.meta").exists());
    });
    assert!(node.wait().success());
    node.restart();
    assert_eq!(node.ask("mg a"), "HD");
}

#[test]
fn users_are_loaded_when_their_file_changes() {
    let directory = Directory::create();
    let users = directory.write_secret("users", "old:secret\n");
    let node = Server::ringcached(&["-Y", users.to_str().unwrap()]);
    fs::rename(directory.write_secret("next", "new:secret\n"), &users).unwrap();
    await_value(|| node.ask("set a 0 0 10\r\nnew secret"), |reply| reply == "STORED");
    assert_ne!(node.ask("set a 0 0 10\r\nold secret"), "STORED");
    fs::write(&users, "").unwrap();
    await_value(|| node.stderr(), |log| log.contains("is empty"));
    assert_eq!(node.ask("set a 0 0 10\r\nnew secret"), "STORED");
    node.signal("HUP");
    await_value(|| node.ask("set a 0 0 10\r\nnew secret"), |reply| reply != "STORED");
}

#[test]
fn a_probe_of_the_replication_port_is_no_warning() {
    let node = Server::primary(&["-vv"]);
    drop(TcpStream::connect(("127.0.0.1", node.replication_port())).unwrap());
    let log = await_value(|| node.stderr(), |log| log.contains("without a greeting"));
    assert!(!log.contains("link refused"), "{log}");
}

#[test]
fn a_message_with_a_descriptor_does_not_hold_up_the_next_command() {
    let directory = Directory::create();
    let path = directory.path().join("socket");
    let node = Server::ringcached_at(&path);
    let socket = UnixStream::connect(&path).unwrap();
    assert_eq!(node.ask("mn"), "MN");
    node.signal("STOP");
    for _ in 0..2 {
        let (mut space, descriptors) = ([MaybeUninit::uninit(); 64], [socket.as_fd()]);
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)));
        sendmsg(&socket, &[IoSlice::new(b"mg k\r\n")], &mut control, SendFlags::empty()).unwrap();
    }
    node.signal("CONT");
    await_that("both are executed", || node.stat_number("cmd_get") == 2);
}
