//! How client libraries choose the server of a key. Stored records depend on these functions, so
//! none may ever change.

use std::hash::Hasher;

use crc_fast::crc32_iso_hdlc as crc32;

pub(super) type KeyFunction = fn(&[u8]) -> u32;
/// The points of a server on a ring with this number of servers.
pub(super) type PointFunction = fn(&str, usize) -> Vec<u32>;

#[derive(Clone, Copy, Debug)]
pub(super) enum Distribution {
    /// The hash modulo the length of the list.
    Remainder(KeyFunction),
    /// The server of the last point at or before the hash. Ketama takes the next one instead, which
    /// is the same with inverted hashes and points.
    Ring(KeyFunction, PointFunction),
    /// The server with the highest score for its name and the key.
    Rendezvous(fn(&str, &[u8]) -> u32),
    /// Jump consistent hashing, over the list in its natural order.
    Jump,
}

use Distribution::{Jump, Remainder, Rendezvous, Ring};

pub(super) const CLIENTS: [(&str, Distribution); 10] = [
    ("gomemcache", Remainder(crc32)),
    ("libmemcached", Remainder(one_at_a_time)),
    ("libmemcached-consistent", Ring(|key| !one_at_a_time(key), consistent_points)),
    ("libmemcached-ketama", Ring(|key| inverted_md5(key)[0], weighted_points)),
    ("pymemcache", Rendezvous(text_score)),
    ("pymemcache-bytes", Rendezvous(bytes_score)),
    ("dalli", Ring(crc32, dalli_points)),
    ("spymemcached", Remainder(java_hash)),
    ("spymemcached-ketama", Ring(|key| inverted_md5(key)[0], |name, _| md5_points(name, 40))),
    ("jump", Jump),
];

/// The libraries that can skip a dead server in every kind of failure (docs/connecting.md).
pub(super) const SKIPPING_CLIENTS: [&str; 4] =
    ["pymemcache", "pymemcache-bytes", "dalli", "spymemcached-ketama"];

/// Bob Jenkins's function. No crate has it with the signed bytes of libmemcached on x86.
fn one_at_a_time(key: &[u8]) -> u32 {
    let fold = |hash: u32, shift: u32| hash ^ hash >> shift;
    let add =
        |hash: u32, byte: &u8| fold(hash.wrapping_add(*byte as i8 as u32).wrapping_mul(1025), 6);
    fold(key.iter().fold(0, add).wrapping_mul(9), 11).wrapping_mul(32769)
}

/// `String.hashCode`. Java sends only UTF-8.
fn java_hash(key: &[u8]) -> u32 {
    let Ok(text) = str::from_utf8(key) else { return crc32(key) };
    text.encode_utf16().fold(0, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

fn inverted_md5(text: &[u8]) -> [u32; 4] {
    let digest = !u128::from_le_bytes(md5::compute(text).0);
    [0, 32, 64, 96].map(|shift| (digest >> shift) as u32)
}

fn md5_points(name: &str, digests: u32) -> Vec<u32> {
    (0..digests).flat_map(|number| inverted_md5(format!("{name}-{number}").as_bytes())).collect()
}

fn libmemcached_name(server: &str) -> String {
    server.strip_suffix(":11211").unwrap_or(server).replace(['[', ']'], "")
}

fn consistent_points(server: &str, _: usize) -> Vec<u32> {
    let name = libmemcached_name(server);
    (0..100).map(|number| !one_at_a_time(format!("{name}-{number}").as_bytes())).collect()
}

/// The library rounds a server's share in 32 bits, which makes 39 digests for some lengths.
fn weighted_points(server: &str, servers: usize) -> Vec<u32> {
    md5_points(&libmemcached_name(server), (1.0 / servers as f32 * 40.0 * servers as f32) as u32)
}

fn dalli_points(server: &str, _: usize) -> Vec<u32> {
    let name = server.replace(['[', ']'], "");
    let point = |number| {
        let [a, b, c, d, ..] = sha1_smol::Sha1::from(format!("{name}:{number}")).digest().bytes();
        u32::from_be_bytes([a, b, c, d])
    };
    (0..160).map(point).collect()
}

fn murmur_of(server: &str) -> mur3::Hasher32 {
    let mut hasher = mur3::Hasher32::with_seed(0);
    hasher.write(server.as_bytes());
    hasher.write(b"-");
    hasher
}

/// pymemcache hashes the lowest byte of each character.
fn text_score(server: &str, key: &[u8]) -> u32 {
    let mut hasher = murmur_of(server);
    match str::from_utf8(key) {
        Ok(text) if !key.is_ascii() => text.chars().for_each(|it| hasher.write_u8(it as u8)),
        _ => hasher.write(key),
    }
    hasher.finish32()
}

/// It hashes bytes as Python prints them.
fn bytes_score(server: &str, key: &[u8]) -> u32 {
    let mut hasher = murmur_of(server);
    let quote = if key.contains(&b'\'') && !key.contains(&b'"') { b'"' } else { b'\'' };
    let is_escaped = |byte: &u8| [quote, b'\\'].contains(byte) || !(b' '..=b'~').contains(byte);
    hasher.write(&[b'b', quote]);
    for part in key.split_inclusive(is_escaped) {
        let (plain, last) =
            part.split_at(part.len() - usize::from(part.last().is_some_and(is_escaped)));
        hasher.write(plain);
        last.escape_ascii().for_each(|byte| hasher.write_u8(byte));
    }
    hasher.write_u8(quote);
    hasher.finish32()
}
