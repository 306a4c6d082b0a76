//! Object stores that lack a feature or demand one, played by a small server on loopback.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use ringcache_test_support::server::Directory;

use super::store::with_keys;
use super::{backup_of, expect_of, fill, source_node};

type Objects = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// Starts a store that needs checksums and has no bulk deletes. Returns its port.
fn start_store(objects: &Objects, honours_conditions: bool) -> u16 {
    let (listener, objects) = (TcpListener::bind("127.0.0.1:0").unwrap(), objects.clone());
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|it| answer(it, &objects, honours_conditions))
    });
    port
}

fn answer(mut client: TcpStream, objects: &Objects, honours_conditions: bool) {
    let (mut input, mut head) = (BufReader::new(&client), String::new());
    while input.read_line(&mut head).unwrap() > 2 {}
    let header = |name| head.lines().find_map(|line| line.strip_prefix(name));
    let mut body = vec![0; header("content-length: ").map_or(0, |it| it.parse().unwrap())];
    input.read_exact(&mut body).unwrap();
    let [method, path, ..] = Vec::from_iter(head.split(' '))[..] else { return };
    let (key, mut objects) = (path.trim_start_matches("/bucket/"), objects.lock().unwrap());
    let row = |(key, data): (&String, &Vec<u8>)| {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", data.len())
    };
    let is_opposed = honours_conditions && header("if-none-match").is_some();
    let (status, reply) = match method {
        "GET" if path.contains("list-type") => {
            let rows = String::from_iter(objects.iter().map(row));
            (200, format!("<ListBucketResult>{rows}</ListBucketResult>").into_bytes())
        }
        "GET" => objects.get(key).map_or((404, vec![]), |data| (200, data.clone())),
        "PUT" if header("x-amz-checksum-").is_none() => (400, b"a checksum is required".into()),
        "PUT" if is_opposed && objects.contains_key(key) => (412, vec![]),
        "PUT" => (200, objects.insert(key.into(), body).map_or(vec![], |_| vec![])),
        "DELETE" => (204, objects.remove(key).map_or(vec![], |_| vec![])),
        _ => (400, b"not implemented".into()),
    };
    let headers = format!("ETag: \"1\"\r\nConnection: close\r\nContent-Length: {}", reply.len());
    let head = format!("HTTP/1.1 {status} -\r\n{headers}\r\n\r\n");
    client.write_all(&[head.as_bytes(), &reply].concat()).unwrap();
}

/// Goal: where another run could replace the manifest, the parts of that run are not deleted.
#[test]
fn spare_parts_are_deleted_only_if_the_manifest_is_final() {
    const SPARE: &str = "day/part-0000-0123456789abcdef.backup";
    let folder = Directory::create();
    let node = source_node(&folder, &[]);
    fill(&node, "key", 100, 10);
    for honours_conditions in [true, false] {
        let (objects, backup) = (Objects::default(), backup_of(&node, "s3://bucket/day"));
        let port = start_store(&objects, honours_conditions);
        expect_of(&folder, with_keys(port, &format!("{backup} --part 1/2")), 0, "is saved");
        objects.lock().unwrap().insert(SPARE.into(), vec![0]);
        expect_of(&folder, with_keys(port, &backup), 0, "is complete: 100 records");
        let mut objects = objects.lock().unwrap();
        assert_eq!(objects.remove(SPARE).is_none(), honours_conditions);
        assert_eq!(objects.len(), 3, "the manifest and two parts: {:?}", objects.keys());
    }
}
