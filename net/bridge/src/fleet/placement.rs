//! To which server the clients send a key, and which client library explains a fleet's keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use ringcache_cluster::{SERVERS_MAX, SlotRule};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{Error, Result};
use crate::server_url::ServerUrl;

const SAMPLED_KEYS: usize = 4096;
/// The standard deviations by which a rule must be better than chance.
const SIGNIFICANCE: f64 = 5.0;
const CONCLUSIVE_SHARE: f64 = 0.99;

/// Returns the position in `--from` of the server to which clients send a key.
pub(crate) type Router = Box<dyn Fn(&[u8]) -> u16>;

#[derive(clap::Args)]
pub(crate) struct PlacementOptions {
    /// The servers of --from as the clients spell them, if that differs; in the same order
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    client_servers: Vec<String>,
}

impl PlacementOptions {
    /// The clients' list.
    pub fn list(&self, from: &[ServerUrl]) -> Result<ClientList> {
        let addresses = Vec::from_iter(from.iter().map(|url| url.address().to_owned()));
        // A trial prints the list as a flag, which operators paste into a shell.
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.:/[]%".contains(letter);
        if let Some(entry) = self.client_servers.iter().find(|entry| !entry.chars().all(is_plain)) {
            return Err(Error::fatal(format!("--client-servers: {entry:.80?} is no HOST:PORT")));
        }
        match self.client_servers.len() {
            0 => Ok(ClientList(addresses)),
            count if count == addresses.len() => Ok(ClientList(self.client_servers.clone())),
            _ => Err(Error::fatal("--client-servers needs one entry for each server of --from")),
        }
    }
}

/// The servers of `--from` as the clients spell them.
pub(crate) struct ClientList(Vec<String>);

impl ClientList {
    /// `name` is one of [`SlotRule::names`].
    pub fn router(&self, name: &str) -> Result<Router> {
        let too_many =
            |_| Error::fatal(format!("--client-hashing takes up to {SERVERS_MAX} servers"));
        let rule = SlotRule::parse(&format!("{name} {}", self.0.join(","))).map_err(too_many)?;
        let route = rule.into_router();
        Ok(Box::new(move |key| route(key) as u16))
    }

    /// For a list in the order that was `found`.
    pub fn router_of(&self, found: &DetectedHashing) -> Result<Router> {
        let position = |server| self.0.iter().position(|it| it == server).unwrap_or(0) as u16;
        let (route, positions) =
            (self.router(found.name)?, Vec::from_iter(found.servers.iter().map(position)));
        Ok(Box::new(move |key| positions[usize::from(route(key))]))
    }
}

/// A uniform sample of distinct pairs of a key and its server.
#[derive(Default)]
pub(crate) struct PlacementSample(BTreeMap<u64, (Bytes, u16)>);

/// A client library that puts keys where they are.
#[derive(Serialize)]
pub(crate) struct DetectedHashing {
    pub name: &'static str,
    /// The list in the clients' order.
    pub servers: Vec<String>,
    /// The part of the sample that it explains, from 0 to 1.
    pub share: f64,
}

impl DetectedHashing {
    /// Whether the sample shows no other kind of client.
    pub fn explains_all(&self) -> bool {
        self.share > CONCLUSIVE_SHARE
    }
}

impl PlacementSample {
    pub fn add(&mut self, key: &[u8], server: u16) {
        // A trial chooses its keys with the seed 0.
        let hash = xxh3_64_with_seed(key, 1 + u64::from(server));
        if self.0.len() < SAMPLED_KEYS || self.0.last_key_value().is_some_and(|it| hash < *it.0) {
            self.0.insert(hash, (Bytes::copy_from_slice(key), server));
        }
        if self.0.len() > SAMPLED_KEYS {
            self.0.pop_last();
        }
    }

    /// Whether the keys confirm the rule `name` with the order of `list`.
    pub fn confirms(&self, name: &str, list: &ClientList) -> bool {
        let name = SlotRule::names().into_iter().find(|it| *it == name);
        name.and_then(|name| self.fit(name, list)).is_some_and(|it| it.servers == list.0)
    }

    /// The library that explains the most keys, if any does better than chance.
    pub fn detect(&self, list: &ClientList) -> Option<DetectedHashing> {
        let fits = SlotRule::names().into_iter().rev().filter_map(|name| self.fit(name, list));
        fits.max_by(|one, other| one.share.total_cmp(&other.share))
    }

    /// Gives each position in the clients' list the server that most prefers its keys, because
    /// `--from` may have another order.
    fn fit(&self, name: &'static str, list: &ClientList) -> Option<DetectedHashing> {
        let (route, count) = (list.router(name).ok()?, list.0.len());
        let (mut keys, mut held) = (vec![vec![0.0; count]; count], vec![0.0; count]);
        for (key, server) in self.0.values() {
            keys[usize::from(route(key))][usize::from(*server)] += 1.0;
            held[usize::from(*server)] += 1.0;
        }
        let (all, mut servers) = (self.0.len() as f64, Vec::new());
        let mut explained = 0.0;
        let mut by_chance = 0.0;
        for row in keys {
            let expected = |at: usize| row.iter().sum::<f64>() * held[at] / all;
            let excess = |at: &usize| row[*at] - expected(*at);
            let best = (0..count).max_by(|one, other| excess(one).total_cmp(&excess(other)))?;
            if servers.contains(&list.0[best]) {
                return None;
            }
            (explained, by_chance) = (explained + row[best], by_chance + expected(best));
            servers.push(list.0[best].clone());
        }
        let is_significant = explained - by_chance > SIGNIFICANCE * f64::sqrt(by_chance);
        is_significant.then(|| DetectedHashing { name, servers, share: explained / all })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_library_is_recognized_in_any_order_and_chance_is_not() {
        let list = |hosts: [u8; 3]| ClientList(hosts.map(|it| format!("10.0.0.{it}:11211")).into());
        let (theirs, reversed) = (list([1, 2, 3]), list([3, 2, 1]));
        let sample = |route: &dyn Fn(&[u8]) -> u16| {
            let mut sample = PlacementSample::default();
            let keys = (0..600).map(|number| Bytes::from(format!("user:{number}")));
            keys.for_each(|key| sample.add(&key, route(&key)));
            sample
        };
        for name in SlotRule::names() {
            let route = theirs.router(name).unwrap();
            let sample = sample(&|key| 2 - route(key));
            let found = sample.detect(&reversed).unwrap();
            assert_eq!((found.name, found.share), (name, 1.0));
            // The order matters only for a remainder.
            let is_remainder = ["gomemcache", "libmemcached", "spymemcached"].contains(&name);
            assert_eq!(found.servers == theirs.0, is_remainder, "{name}");
            assert_eq!(sample.confirms(name, &reversed), !is_remainder, "{name}");
        }
        assert!(sample(&|key| xxh3_64_with_seed(key, 9) as u16 % 3).detect(&theirs).is_none());
    }
}
