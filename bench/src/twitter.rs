//! Generates requests like those of Twitter's cache clusters, from the published figures of each
//! cluster: key and value sizes, mix of operations, times to live, popularity (Yang et al., "A
//! large scale analysis of hundreds of in-memory cache clusters at Twitter", OSDI'20, and the table
//! published with its traces).
//!
//! The table has only means. Values are log-normal around them, with a sigma of 1, and all keys
//! have the mean length. Value size and time to live are fixed per key, so a key that is stored
//! again does not change. Keys are drawn independently by Zipf's law, so the bursts and the
//! drifting popularity of real traces are missing.

use std::io::Write;

use crate::keys::Zipf;
use crate::random::{Random, standard_normal};

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TwitterOperation {
    /// `get`.
    Get,
    /// `gets`, which also returns the CAS unique.
    Gets,
    /// `set`.
    Set,
    /// `add`.
    Add,
    /// `cas`.
    Cas,
    /// `prepend`.
    Prepend,
    /// `incr`.
    Incr,
    /// `delete`.
    Delete,
}

/// One cluster of the table.
#[derive(Clone, Debug, PartialEq)]
pub struct TwitterCluster {
    /// Its number in the table.
    pub number: u32,
    /// Length of every key.
    pub key_bytes: usize,
    /// Mean length of a value.
    pub value_bytes_mean: f64,
    /// Requests per second of one of its servers.
    pub rate: f64,
    /// Exponent of Zipf's law; 0 is uniform.
    pub exponent: f64,
    /// Operations with their shares, which do not always sum to 100.
    pub operations: Vec<(TwitterOperation, u32)>,
    /// Times to live in seconds with their shares.
    pub ttls: Vec<(u32, u32)>,
}

impl TwitterCluster {
    /// The cluster with this number, or a message that there is none.
    pub fn find(number: u32) -> Result<TwitterCluster, String> {
        let rows =
            TABLE.lines().map(|line| parse(line).expect("the table is a constant, and tested"));
        rows.into_iter()
            .find(|cluster| cluster.number == number)
            .ok_or_else(|| format!("there are no figures of cluster {number}"))
    }

    /// Length of a key's value. Lengths are log-normal around the mean, constant for each key, and
    /// limited to what every server accepts.
    pub fn value_bytes(&self, key: u32) -> usize {
        let median = self.value_bytes_mean * (-0.5f64).exp();
        let bytes = median * standard_normal(u64::from(key) ^ SIZE_SEED).exp();
        (bytes as usize).clamp(1, VALUE_BYTES_MAX)
    }

    /// Time to live of a key's value.
    pub fn ttl_seconds(&self, key: u32) -> u32 {
        *weighted(&self.ttls, &mut Random::new(u64::from(key) ^ TTL_SEED))
    }

    /// Appends the key: its number, padded to the cluster's key length. Longer numbers keep all
    /// their digits.
    pub fn append_key(&self, key: u32, out: &mut Vec<u8>) {
        let digits = self.key_bytes.saturating_sub(KEY_PREFIX.len());
        write!(out, "{KEY_PREFIX}{key:0digits$}").expect("writing to a Vec can't fail");
    }

    /// An endless sequence of requests for `keys` keys, determined by the seed.
    pub fn requests(&self, keys: u32, seed: u64) -> TwitterRequests {
        TwitterRequests {
            random: Random::new(seed),
            zipf: Zipf::new(keys, self.exponent),
            operations: self.operations.clone(),
        }
    }
}

/// See [`TwitterCluster::requests`]. Key 0 is the most popular.
#[derive(Clone, Debug)]
pub struct TwitterRequests {
    random: Random,
    zipf: Zipf,
    operations: Vec<(TwitterOperation, u32)>,
}

impl Iterator for TwitterRequests {
    type Item = (u32, TwitterOperation);

    fn next(&mut self) -> Option<(u32, TwitterOperation)> {
        let key = self.zipf.draw(&mut self.random) - 1;
        Some((key, *weighted(&self.operations, &mut self.random)))
    }
}

/// Draws one of several alternatives by their weights.
fn weighted<'a, T>(alternatives: &'a [(T, u32)], random: &mut Random) -> &'a T {
    let sum = alternatives.iter().map(|(_, weight)| weight).sum();
    let mut left = random.below(sum);
    for (alternative, weight) in alternatives {
        if left < *weight {
            return alternative;
        }
        left -= weight;
    }
    unreachable!("the random number is below the sum of the weights")
}

/// Parses `number key value requests/s exponent operations ttls`. Returns `None` if a field is
/// missing or invalid.
fn parse(line: &str) -> Option<TwitterCluster> {
    let mut fields = line.split_ascii_whitespace();
    let cluster = TwitterCluster {
        number: fields.next()?.parse().ok()?,
        key_bytes: fields.next()?.parse().ok()?,
        value_bytes_mean: fields.next()?.parse().ok()?,
        rate: fields.next()?.parse().ok()?,
        exponent: fields.next()?.parse().ok()?,
        operations: shares(fields.next()?, parse_operation)?,
        ttls: shares(fields.next()?, |ttl| ttl.parse().ok())?,
    };
    fields.next().is_none().then_some(cluster)
}

/// Parses a list of the form `item:share,item:share`.
fn shares<T>(text: &str, read: impl Fn(&str) -> Option<T>) -> Option<Vec<(T, u32)>> {
    let mut shares = Vec::new();
    for part in text.split(',') {
        let (what, share) = part.split_once(':')?;
        shares.push((read(what)?, share.parse().ok()?));
    }
    Some(shares)
}

fn parse_operation(name: &str) -> Option<TwitterOperation> {
    Some(match name {
        "get" => TwitterOperation::Get,
        "gets" => TwitterOperation::Gets,
        "set" => TwitterOperation::Set,
        "add" => TwitterOperation::Add,
        "cas" => TwitterOperation::Cas,
        "prepend" => TwitterOperation::Prepend,
        "incr" => TwitterOperation::Incr,
        "delete" => TwitterOperation::Delete,
        _ => return None,
    })
}

const KEY_PREFIX: &str = "k";
/// Below the default item limit (`-I`) of the servers.
const VALUE_BYTES_MAX: usize = 1_000_000;
const SIZE_SEED: u64 = 0x51CE << 32;
const TTL_SEED: u64 = 0x771 << 32;

/// One line per cluster: number, bytes of a key, bytes of a value, requests per second, exponent of
/// Zipf's law, operations in percent, times to live (seconds:percent). Clusters without an exponent
/// are left out.
const TABLE: &str = include_str!("twitter/clusters.txt");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_table_is_parsed() {
        let clusters: Vec<TwitterCluster> =
            TABLE.lines().map(|line| parse(line).expect(line)).collect();
        assert_eq!(clusters.len(), 51);
        for cluster in &clusters {
            assert_eq!(TwitterCluster::find(cluster.number).as_ref(), Ok(cluster));
            assert!(cluster.key_bytes <= 250 && cluster.rate > 0.0);
        }
        assert!(TwitterCluster::find(5).is_err() && TwitterCluster::find(55).is_err());
        for wrong in [
            "",
            "1 2 3 4 5 get:1",
            "1 2 3 4 5 get:1 1:1 x",
            "1 2 3 4 5 got:1 1:1",
            "1 2 3 4 5 get 1:1",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_same_seed_gives_the_same_requests() {
        let cluster = TwitterCluster::find(4).unwrap();
        let draw = |seed| cluster.requests(10_000, seed).take(1000).collect::<Vec<_>>();
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }

    /// With 200,000 keys, the mean of a log-normal sample with sigma 1 deviates by about 0.3 %.
    #[test]
    fn sizes_times_and_operations_have_the_means_of_the_table() {
        let cluster = TwitterCluster::find(4).unwrap();
        let keys = 200_000;
        let mean =
            (0..keys).map(|key| cluster.value_bytes(key) as f64).sum::<f64>() / f64::from(keys);
        assert!((mean / cluster.value_bytes_mean - 1.0).abs() < 0.02, "{mean}");
        let short = (0..keys).filter(|key| cluster.ttl_seconds(*key) == 60).count() as f64;
        assert!((short / f64::from(keys) - 0.39).abs() < 0.01, "{short}");
        let requests = cluster.requests(keys, 7).take(100_000);
        let sets = requests.filter(|(_, operation)| *operation == TwitterOperation::Set).count();
        assert!((6_600..7_400).contains(&sets), "{sets}");
    }

    #[test]
    fn an_exponent_of_zero_is_uniform() {
        let cluster = TwitterCluster::find(35).unwrap();
        let mut counts = [0u32; 100];
        cluster.requests(100, 3).take(100_000).for_each(|(key, _)| counts[key as usize] += 1);
        assert!(counts.iter().all(|count| (800..1200).contains(count)), "{counts:?}");
    }

    #[test]
    fn keys_have_their_length() {
        let cluster = TwitterCluster::find(45).unwrap();
        let key = |key| {
            let mut out = Vec::new();
            cluster.append_key(key, &mut out);
            String::from_utf8(out).unwrap()
        };
        assert_eq!(key(7), "k000000007");
        assert_eq!(key(u32::MAX), "k4294967295");
    }
}
