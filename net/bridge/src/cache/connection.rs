//! A connection to a cache, and the encoding of the meta commands that are pipelined on it.

use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes};
use percent_encoding::percent_decode;
use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_protocol::client::{MetaCode, MetaReply, MetaRequest, ServerStats};

use super::locks::LockPrefixes;
use super::{CacheConfig, MARKER_PREFIX};
use crate::change::{Action, Change, Condition, expires_after, unix_time};
use crate::error::{Error, Result};
use crate::socket::BufferedSocket;
use crate::tls::Stream;

/// The largest value that any cache can be configured for.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 30;
pub(crate) const INVALID_KEY: &str =
    "a key has 1 to 250 bytes, or up to 186 with spaces or line ends";
/// The protocol reads expiry times up to this one as relative.
pub(crate) const RELATIVE_SECONDS_MAX: u32 = 30 * 24 * 3600;
const LINE_BYTES_MAX: usize = 1 << 20;
/// The keys that `primaries` reads for every 64 groups: enough to reach each, if they are equal.
const PROBES: usize = 1024;

/// The primaries of a cache, which together hold all of its records.
#[derive(Default, PartialEq)]
pub(crate) struct Primaries {
    /// The version of the topology. Every failover and every move of slots changes it.
    epoch: Bytes,
    pub(crate) addresses: Vec<String>,
}

/// A connection that is logged in. It has no timeouts, and must be dropped after an error or a
/// cancelled call.
pub(crate) struct CacheConnection {
    socket: BufferedSocket,
    /// The latest expiry time that the server accepts. Conditional writes shorten later ones.
    pub(super) expires_max: u32,
    /// False if the server is known to refuse the flag `E`, which sets a CAS unique.
    pub(super) stores_versions: bool,
    /// Empty until the server's settings are read.
    pub(crate) locks: LockPrefixes,
}

impl CacheConnection {
    pub(crate) async fn open(config: &CacheConfig, address: &str) -> Result<Self> {
        let mut connection = Self::over(address, config.dial(address).await?);
        connection.log_in(config).await?;
        // Behind a forwarded port, an address that a node announces can lead to another cache.
        if config.cluster.is_some()
            && connection.stats("stats").await?.cluster_id() != config.cluster
        {
            let advice = "check --advertise-client, and where that address leads from here";
            return Err(Error::transient(format!("{address} belongs to another cache: {advice}")));
        }
        Ok(connection)
    }

    /// For a server that needs no login.
    pub(crate) fn over(address: &str, stream: Box<dyn Stream>) -> Self {
        let socket = BufferedSocket::new(address, stream);
        Self {
            socket,
            expires_max: u32::MAX,
            stores_versions: true,
            locks: LockPrefixes::default(),
        }
    }

    /// Asks the server which keys are locks.
    pub(crate) async fn with_lock_prefixes(mut self) -> Result<Self> {
        let settings = self.stats("stats settings").await?;
        self.set_lock_prefixes(&settings);
        Ok(self)
    }

    /// `settings` is the reply to `stats settings`.
    pub(crate) fn set_lock_prefixes(&mut self, settings: &ServerStats) {
        self.locks = LockPrefixes::of(settings);
    }

    pub(crate) fn address(&self) -> &str {
        &self.socket.address
    }

    async fn log_in(&mut self, config: &CacheConfig) -> Result<()> {
        // A cache without authentication would store the password as a value, so test for it.
        let greeting = self.request(b"version\r\n").await;
        let hint = "no greeting (is it a port for clients, and is `tls` right?)";
        let greeting = greeting.map_err(|error| error.context(hint))?;
        if greeting.starts_with(b"CLIENT_ERROR unauthenticated") {
            let refused = Error::login("login refused: check `user` and `password`");
            let (Some(user), Some(password)) = (&config.user, &config.password) else {
                return Err(refused.context(self.address()));
            };
            let login = format!("{user} {password}");
            let request = format!("set login 0 0 {}\r\n{login}\r\n", login.len());
            if self.request(request.as_bytes()).await? != "STORED" {
                return Err(refused.context(self.address()));
            }
        } else if !greeting.starts_with(b"VERSION") {
            return Err(self.unexpected(&greeting));
        }
        // A server without meta commands would execute values as commands.
        if self.request(b"mn\r\n").await? != "MN" {
            let advice =
                "needs Ringcache or memcached 1.6 (`ringcached --warm-from` reads 1.5 too)";
            return Err(Error::fatal(advice).context(self.address()));
        }
        Ok(())
    }

    /// Sends a request and returns the first line of the reply.
    pub(crate) async fn request(&mut self, request: &[u8]) -> Result<Bytes> {
        self.send(request).await?;
        self.line().await
    }

    /// Sends pipelined requests without waiting for their replies.
    pub(crate) async fn send(&mut self, requests: &[u8]) -> Result<()> {
        if requests.is_empty() { Ok(()) } else { self.socket.send(requests).await }
    }

    /// Returns the next line without its line end.
    pub(crate) async fn line(&mut self) -> Result<Bytes> {
        self.parse_line(Bytes::copy_from_slice).await
    }

    /// Like [`Self::line`], but passes the line to `parse` instead of copying it.
    pub(crate) async fn parse_line<T>(&mut self, parse: impl FnOnce(&[u8]) -> T) -> Result<T> {
        loop {
            if let Some(end) = memchr::memchr(b'\n', &self.socket.input) {
                let line = &self.socket.input[..end];
                let parsed = parse(line.strip_suffix(b"\r").unwrap_or(line));
                self.socket.input.advance(end + 1);
                return Ok(parsed);
            }
            if self.socket.input.len() > LINE_BYTES_MAX {
                return Err(self.unexpected(&self.socket.input));
            }
            self.socket.receive().await?;
        }
    }

    /// Returns the CAS unique of each key that exists.
    pub(crate) async fn cas_uniques(&mut self, keys: &[Bytes]) -> Result<Vec<Option<u64>>> {
        let records = self.uniques_and_sizes(keys).await?;
        Ok(records.into_iter().map(|record| record.map(|(unique, _)| unique)).collect())
    }

    /// Returns the CAS unique and the size of the value of each key that exists.
    pub(crate) async fn uniques_and_sizes(
        &mut self,
        keys: &[Bytes],
    ) -> Result<Vec<Option<(u64, usize)>>> {
        self.send(&encode_gets(keys, b" c s u\r\n")).await?;
        let (mut uniques, mut won) = (Vec::with_capacity(keys.len()), Vec::new());
        for key in keys {
            let line = self.line().await?;
            won.extend(won_token(key, &line));
            let reply = MetaReply::parse(&line);
            uniques.push(match reply.code {
                MetaCode::Miss | MetaCode::NoOp => None,
                _ => Some(
                    reply
                        .number(b'c')
                        .zip(reply.number(b's'))
                        .ok_or_else(|| self.unexpected(&line))?,
                ),
            });
        }
        self.return_tokens(&won).await?;
        Ok(uniques)
    }

    /// Returns the expiry of each key that exists, as a Unix time by the server's clock, or 0.
    pub(crate) async fn expiries(&mut self, keys: &[Bytes]) -> Result<Vec<Option<u32>>> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let now = self.stats("stats").await?.number("time");
        let now = now.unwrap_or(unix_time().as_secs());
        self.send(&encode_gets(keys, b" t c u\r\n")).await?;
        let (mut expiries, mut won) = (Vec::with_capacity(keys.len()), Vec::new());
        for key in keys {
            let line = self.line().await?;
            won.extend(won_token(key, &line));
            let left = MetaReply::parse(&line).number::<i64>(b't').map(u64::try_from);
            expiries.push(
                left.map(|left| left.map_or(0, |left| (now + left).min(u32::MAX.into()) as u32)),
            );
        }
        self.return_tokens(&won).await?;
        Ok(expiries)
    }

    /// Returns the record of each key that exists, with [`Condition::Always`].
    pub(crate) async fn fetch(&mut self, keys: &[Bytes]) -> Result<Vec<Option<Change>>> {
        self.send(&encode_gets(keys, b" v f t c u\r\n")).await?;
        let (mut records, mut won) = (Vec::with_capacity(keys.len()), Vec::new());
        for key in keys {
            let line = self.line().await?;
            won.extend(won_token(key, &line));
            let action = self.record(line).await?;
            records.push(action.map(|set| Change::new(key.clone(), set, Condition::Always)));
        }
        self.return_tokens(&won).await?;
        Ok(records)
    }

    /// Returns the CAS unique and the value of records that only bridges write. A missing record
    /// has an empty value.
    pub(super) async fn own_records(
        &mut self,
        keys: &[Bytes],
    ) -> Result<Vec<(Option<u64>, Bytes)>> {
        self.send(&encode_gets(keys, b" v f t c\r\n")).await?;
        let mut records = Vec::with_capacity(keys.len());
        for _ in keys {
            let line = self.line().await?;
            records.push(match (MetaReply::parse(&line).number(b'c'), self.record(line).await?) {
                (unique, Some(Action::Set { value, .. })) => (unique, value),
                (unique, _) => (unique, Bytes::new()),
            });
        }
        Ok(records)
    }

    /// Adds `amount` to a counter, and returns the sum. A new counter lasts until `expires`.
    pub(super) async fn increment(&mut self, key: &[u8], amount: u64, expires: u32) -> Result<u64> {
        let mut request = Vec::new();
        push_command(&mut request, b"ma ", key, None);
        let expires = expires.min(self.expires_max);
        request.extend_from_slice(format!(" N{expires} J{amount} D{amount} v\r\n").as_bytes());
        let mut line = self.request(&request).await?;
        // memcached answers so if another bridge has created the counter at the same moment.
        if MetaReply::parse(&line).code == MetaCode::NotStored {
            line = self.request(&request).await?;
        }
        if let MetaCode::Value(_) = MetaReply::parse(&line).code {
            line = self.line().await?;
        }
        number(line.trim_ascii()).ok_or_else(|| self.unexpected(&line))
    }

    /// The reply is empty if the server refuses the `command`.
    pub(crate) async fn stats(&mut self, command: &str) -> Result<ServerStats> {
        let mut stats = ServerStats::default();
        let mut line = self.request(format!("{command}\r\n").as_bytes()).await?;
        while stats.add_line(&line) {
            line = self.line().await?;
        }
        Ok(stats)
    }

    /// In containers, many processes have the same ID and start. But only one counts the requests
    /// of both connections, in the order of their sending.
    pub(crate) async fn leads_to_same_process(&mut self, other: &mut Self) -> Result<bool> {
        let read = async |connection: &mut Self| {
            Ok::<_, Error>(connection.stats("stats").await?.number("bytes_read"))
        };
        let counts = [read(self).await?, read(other).await?, read(self).await?, read(other).await?];
        Ok(counts.is_sorted_by(|earlier, later| earlier < later))
    }

    /// Invalidates the stale records whose refresh token (flag `W`) a read has won. Otherwise no
    /// client would get the token and refresh them.
    async fn return_tokens(&mut self, won: &[(&Bytes, u64)]) -> Result<()> {
        for (key, unique) in won {
            let mut request = Vec::new();
            push_command(&mut request, b"md ", key, None);
            push_number(&mut request, b" I C", *unique);
            let with_same_unique = [&request, format!(" E{unique}\r\n").as_bytes()].concat();
            // An older memcached cannot keep the CAS unique.
            if self.request(&with_same_unique).await?.starts_with(b"CLIENT_ERROR") {
                self.request(&[&request[..], b"\r\n"].concat()).await?;
            }
        }
        Ok(())
    }

    async fn record(&mut self, line: Bytes) -> Result<Option<Action>> {
        let reply = MetaReply::parse(&line);
        let bytes = match reply.code {
            MetaCode::Miss | MetaCode::NoOp => return Ok(None),
            MetaCode::Value(bytes) => Some(bytes as usize),
            _ => None,
        };
        let (Some(bytes @ 0..=VALUE_BYTES_MAX), Some(flags), Some(ttl)) =
            (bytes, reply.number(b'f'), reply.number::<i64>(b't'))
        else {
            return Err(self.unexpected(&line));
        };
        while self.socket.input.len() < bytes + 2 {
            self.socket.receive().await?;
        }
        let value = self.socket.input.split_to(bytes + 2).freeze().slice(..bytes);
        let expires = u32::try_from(ttl).map_or(0, |ttl| expires_after(ttl.max(1)));
        // A copy of a stale value, or of the placeholder of a lease, would look valid.
        let is_invalid = reply.flag(b'X').is_some() || reply.flag(b'Z').is_some() && bytes == 0;
        Ok((!is_invalid).then_some(Action::Set { value, flags, expires }))
    }

    /// Returns the primaries of a cluster, or the address of a standalone server. A listing of
    /// their keys is complete only if this returns the same result before and after it.
    pub(crate) async fn primaries(&mut self) -> Result<Primaries> {
        // A primary that has restarted empty stays listed until the failover. The probe reads block
        // until that failover has happened.
        let probe = |number: usize| [MARKER_PREFIX, number.to_string().as_bytes()].concat().into();
        let mut rounds = 0;
        loop {
            let keys: Vec<_> = (rounds * PROBES..).take(PROBES).map(probe).collect();
            self.cas_uniques(&keys).await?;
            rounds += 1;
            let primaries = self.listed_primaries().await?;
            if primaries.addresses.len() <= 64 * rounds {
                return Ok(primaries);
            }
        }
    }

    async fn listed_primaries(&mut self) -> Result<Primaries> {
        match &self.request(b"config get cluster\r\n").await?[..] {
            b"ERROR" => {
                return Ok(Primaries {
                    epoch: Bytes::new(),
                    addresses: vec![self.address().to_owned()],
                });
            }
            line if line.starts_with(b"CONFIG") => {}
            line => return Err(self.unexpected(line)),
        }
        let (epoch, nodes) = (self.line().await?, self.line().await?);
        while self.line().await? != "END" {}
        let address = |node: &[u8]| {
            let (host, rest) = str::from_utf8(node).ok()?.split_once('|')?;
            Some(format!("{host}:{}", rest.split_once('|')?.1))
        };
        let addresses: Option<_> = words(&nodes).map(address).collect();
        let addresses = addresses.ok_or_else(|| Error::transient("the cluster has no primary"))?;
        Ok(Primaries { epoch, addresses })
    }

    /// Converts an unexpected reply to an error, which is transient if the server is only busy or
    /// failing.
    pub(crate) fn unexpected(&self, line: &[u8]) -> Error {
        let message =
            format!("{} replied `{:.200}`", self.address(), line.escape_ascii().to_string());
        if line.starts_with(b"SERVER_ERROR out of memory") {
            return Error::transient(format!("{message}: raise its -m, or remove its -M"));
        }
        let transient = [&b"SERVER_ERROR"[..], b"BUSY", b"ERROR Too many"];
        match transient.iter().any(|start| line.starts_with(start)) {
            true => Error::transient(message),
            false => Error::fatal(message),
        }
    }
}

/// Returns the key and its CAS unique if the reply `line` grants the refresh token (flag `W`).
fn won_token<'k>(key: &'k Bytes, line: &[u8]) -> Option<(&'k Bytes, u64)> {
    let reply = MetaReply::parse(line);
    reply.flag(b'W').and(reply.number(b'c')).map(|unique| (key, unique))
}

/// Encodes one `mg` per key. An invalid key becomes `mn`, so that every key has a reply.
fn encode_gets(keys: &[Bytes], flags: &[u8]) -> Vec<u8> {
    let mut requests = Vec::new();
    for key in keys {
        if MetaRequest::is_valid_key(key) {
            push_command(&mut requests, b"mg ", key, None);
            requests.extend_from_slice(flags);
        } else {
            requests.extend_from_slice(b"mn\r\n");
        }
    }
    requests
}

/// Appends the command `name`, the key and the value's length `bytes`, if any. The caller appends
/// the flags and the line end. The key must be valid.
pub(crate) fn push_command(out: &mut Vec<u8>, name: &[u8], key: &[u8], bytes: Option<usize>) {
    MetaRequest { name, key, value_bytes: bytes }.append_to(out);
}

/// Appends the start of an `ms` command for a value of `bytes`. `expires` is a Unix time, or 0.
pub(crate) fn push_store(out: &mut Vec<u8>, key: &[u8], bytes: usize, flags: u32, expires: u32) {
    push_command(out, b"ms ", key, Some(bytes));
    if flags != 0 {
        push_number(out, b" F", u64::from(flags));
    }
    if expires != 0 {
        push_number(out, b" T", u64::from(expires.max(RELATIVE_SECONDS_MAX + 1)));
    }
}

/// Appends `before`, followed by `number` in decimal.
pub(crate) fn push_number(out: &mut Vec<u8>, before: &[u8], number: u64) {
    out.extend_from_slice(before);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

/// Parses the key in a line of `lru_crawler metadump` or `mgdump`.
///
/// Ask a memcached for `metadump`, which encodes every key. Its `mgdump` prints the keys of the
/// binary protocol raw, so a key with a line end, or one that ends with ` b`, is ambiguous there.
pub(crate) fn dumped_key(line: &[u8]) -> Option<Bytes> {
    let key: Vec<u8> = match line.strip_prefix(b"mg ") {
        Some(raw) => {
            let decoded = raw.strip_suffix(b" b").and_then(|key| STANDARD.decode(key).ok());
            decoded.unwrap_or_else(|| raw.to_vec())
        }
        None => percent_decode(words(line.strip_prefix(b"key=")?).next()?).collect(),
    };
    (1..=KEY_BYTES_MAX).contains(&key.len()).then(|| key.into())
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    line.split(|byte| *byte == b' ')
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dumped_keys_may_contain_spaces_and_line_ends() {
        for (line, key) in [
            ("mg plain", Some("plain")),
            ("mg views/home page", Some("views/home page")),
            ("mg plan x b", Some("plan x b")),
            ("mg YSBi b", Some("a b")),
            ("key=a%20b%0D%0AEN exp=-1 la=1 cas=2", Some("a b\r\nEN")),
            ("mg ", None),
            ("ERROR key dump not allowed", None),
        ] {
            assert_eq!(dumped_key(line.as_bytes()), key.map(Bytes::from), "{line}");
        }
    }
}
