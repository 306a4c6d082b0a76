//! Backups in SeaweedFS, on loopback and with fixed keys.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::Directory;

use super::{backup_of, command, expect_of, fill, item_count, source_node};
use crate::harness::{Node, installed, peer, wait_for};

const IDENTITIES: &str = r#"{"identities": [{"name": "tests", "actions": ["Admin"],
    "credentials": [{"accessKey": "tests", "secretKey": "right"}]}]}"#;

/// Starts a store with the bucket `bucket`, and returns its port.
fn start_store(folder: &Directory) -> Option<(Process, u16)> {
    let (mut weed, curl) = (Command::new(peer("seaweedfs")?.join("bin/weed")), installed("curl")?);
    folder.write("identities.json", IDENTITIES);
    let (port, flags) = (free_port(), "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -filer -s3");
    weed.env_clear().args(flags.split(' ')).arg(format!("-s3.port={port}"));
    weed.args(["-master.telemetry=false", "-s3.port.iceberg=0", "-s3.config=identities.json"]);
    weed.args(["-filer.localSocket=filer.socket", "-s3.localSocket=s3.socket"]);
    weed.args(["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]);
    weed.args(["-master.raftHashicorp", "-master.electionTimeout=1s"]);
    for name in "master.port master.port.grpc volume.port volume.port.grpc filer.port \
        filer.port.grpc s3.port.grpc"
        .split_whitespace()
    {
        weed.arg(format!("-{name}={}", free_port()));
    }
    let mut process = Process::spawn(folder.path(), weed);
    for path in ["bucket", "bucket/probe"] {
        let mut put = Command::new(&curl);
        put.env_clear().args(["-fs", "-m", "20", "-X", "PUT", "-u", "tests:right"]);
        put.args(["--aws-sigv4", "aws:amz:us-east-1:s3"]);
        put.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        put.arg(format!("http://127.0.0.1:{port}/{path}"));
        wait_for("SeaweedFS", || {
            assert!(process.is_running());
            put.output().unwrap().status.success()
        });
    }
    Some((process, port))
}

pub(super) fn with_keys(port: u16, line: &str) -> Command {
    let mut command = command(&format!("{line} --endpoint http://127.0.0.1:{port}"));
    command.env("AWS_ACCESS_KEY_ID", "tests").env("AWS_SECRET_ACCESS_KEY", "right");
    command
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// Closes one connection.
    Cut,
    /// Passes nothing any more.
    Hang,
}

/// The bytes that a proxy has read.
#[derive(Default)]
struct Traffic {
    all: AtomicUsize,
    uploaded: AtomicUsize,
}

/// Forwards to the store at `port`, and fails after `limit` bytes. Returns its own port.
fn proxy(port: u16, fault: Fault, limit: usize) -> (u16, Arc<Traffic>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (own, count) = (listener.local_addr().unwrap().port(), Arc::<Traffic>::default());
    let pump = move |mut from: TcpStream, mut to: TcpStream, count: Arc<Traffic>| {
        let is_upload = from.local_addr().is_ok_and(|address| address.port() == own);
        let mut buffer = vec![0; 64 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            count.uploaded.fetch_add(if is_upload { bytes } else { 0 }, SeqCst);
            let before = count.all.fetch_add(bytes, SeqCst);
            let is_cut = fault == Fault::Cut && (before..before + bytes).contains(&limit);
            let hangs = fault == Fault::Hang && before >= limit;
            if is_cut || !hangs && to.write_all(&buffer[..bytes]).is_err() {
                break;
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    };
    let shared = count.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(store) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            for (from, to) in [(&client, &store), (&store, &client)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let count = shared.clone();
                thread::spawn(move || pump(from, to, count));
            }
        }
    });
    (own, count)
}

#[test]
fn a_backup_survives_a_store_that_fails_and_a_crash() {
    let folder = Directory::create();
    let Some((_store, port)) = start_store(&folder) else { return };
    let expect =
        |port, line: &str, code, text| expect_of(&folder, with_keys(port, line), code, text);
    let (old, new) = (source_node(&folder, &["-I", "8m"]), Node::start(&folder, &["-I", "8m"]));
    fill(&old, "key", 100, 90_000);
    let backup = backup_of(&old, "s3://bucket/day/1");

    let mut wrong = with_keys(port, &backup);
    wrong.env("AWS_SECRET_ACCESS_KEY", "wrong");
    expect_of(&folder, wrong, 1, "access denied: check AWS_ACCESS_KEY_ID");
    expect(port, "verify s3://nothing/1", 1, "no such bucket");
    expect(port, &backup_of(&old, "s3://bucket"), 1, "holds other files");
    expect(free_port(), &format!("{backup} --retry-for 0"), 1, "Connection refused");
    let slow = format!("{backup} --timeout 1 --retry-for 0");
    expect(proxy(port, Fault::Hang, 0).0, &slow, 1, "did not answer within 1s");

    let (hanging, count) = proxy(port, Fault::Hang, 6 << 20);
    let crashing =
        Process::spawn(folder.path(), with_keys(hanging, &format!("{backup} --parallel 1")));
    wait_for("most of the backup", || count.all.load(SeqCst) >= 6 << 20);
    drop(crashing);
    expect(port, "verify s3://bucket/day/1", 1, "the backup is unfinished");
    let (cutting, count) = proxy(port, Fault::Cut, 1 << 20);
    expect(cutting, &backup, 0, "is complete: 100 records");
    assert!(count.uploaded.load(SeqCst) < 8 << 20, "the stored parts were taken again");
    expect(port, &backup, 1, "already holds a backup");

    // Of two backups from one second, `prune` keeps both.
    thread::sleep(std::time::Duration::from_secs(1));
    // This value needs a multipart upload.
    fill(&old, "large", 1, 6 << 20);
    let backup = backup_of(&old, "s3://bucket/day/10/");
    expect(proxy(port, Fault::Cut, 9 << 20).0, &backup, 0, "is complete: 101 records");
    expect(port, "verify s3://bucket/day/1", 0, "is intact: 100 records");
    let restore = format!("restore s3://bucket/day/10 --to {}", new.address());
    expect(proxy(port, Fault::Cut, 20 << 20).0, &restore, 0, "101 records stored");
    assert_eq!(item_count(&new), 101);
    assert!(new.connect().get_bytes("large0") == old.connect().get_bytes("large0"));
    expect(port, "prune s3://bucket/day --keep 1", 0, "1 backups are kept");
    expect(port, "verify s3://bucket/day/1", 1, "there is no backup");
    expect(port, "verify s3://bucket/day/10", 0, "is intact: 101 records");
}

#[test]
fn without_keys_no_request_is_sent() {
    let (folder, listener) = (Directory::create(), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = listener.local_addr().unwrap();
    for line in ["verify".to_owned(), format!("backup --nodes {address}")] {
        let mut bridge = command(&format!("{line} s3://bucket/1 --endpoint http://{address}"));
        // Even a broken refusal must not leave this test's own socket.
        bridge.env("AWS_METADATA_ENDPOINT", format!("http://{address}"));
        expect_of(&folder, bridge, 1, "set AWS_ACCESS_KEY_ID");
    }
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
}
