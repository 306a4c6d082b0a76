//! Adds and reads records over the binary protocol. A cache with SASL speaks no other, and only it
//! can name a key of more than 186 bytes that contains spaces or line ends.

use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut, Bytes};
use ringcache_protocol::client::ServerStats;

use super::connection::{RELATIVE_SECONDS_MAX, VALUE_BYTES_MAX};
use super::locks::LockPrefixes;
use super::{CacheConfig, CacheConnection, SavedRecord};
use crate::error::{Error, Result};
use crate::socket::BufferedSocket;

const HEADER_BYTES: usize = 24;
const REQUEST: u8 = 0x80;
const RESPONSE: u8 = 0x81;
const GET: u8 = 0;
const ADD: u8 = 2;
const STAT: u8 = 0x10;
const SASL_LIST: u8 = 0x20;
const SASL_AUTH: u8 = 0x21;
const SUCCESS: u16 = 0;
const NOT_FOUND: u16 = 1;
const EXISTS: u16 = 2;

/// It has no timeouts, and must be dropped after an error.
pub(super) struct BinaryConnection {
    socket: BufferedSocket,
    /// Empty unless it comes from [`BinaryConnection::connect`].
    pub(super) locks: LockPrefixes,
}

/// The reply to a request whose condition has held.
pub(super) struct BinaryRecord {
    pub(super) flags: u32,
    pub(super) unique: u64,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
}

impl BinaryConnection {
    /// Connects to the server of `text`. Returns `None` if it speaks only the text protocol.
    pub(super) async fn open(
        config: &CacheConfig,
        text: &mut CacheConnection,
    ) -> Result<Option<Self>> {
        let settings = text.stats("stats settings").await?;
        if settings.text("binding_protocol") != Some("auto-negotiate")
            || settings.text("auth_enabled_ascii") == Some("yes")
        {
            return Ok(None);
        }
        Self::dial(config, text.address()).await.map(Some)
    }

    /// Connects to the next server that can be reached, and logs in if it has SASL.
    pub(super) async fn connect(config: &CacheConfig) -> Result<Self> {
        let mut result = Err(Error::fatal("no server is named"));
        let first = config.attempts.fetch_add(1, Ordering::Relaxed);
        for next in (0..config.servers.len()).map(|at| (first + at) % config.servers.len()) {
            result = Self::dial(config, &config.servers[next]).await;
            if result.is_ok() {
                break;
            }
        }
        let mut node = result?;
        node.log_in(config).await?;
        node.locks = LockPrefixes::of(&node.stats("settings").await?);
        Ok(node)
    }

    async fn dial(config: &CacheConfig, address: &str) -> Result<Self> {
        let socket = BufferedSocket::new(address, config.dial(address).await?);
        Ok(Self { socket, locks: LockPrefixes::default() })
    }

    async fn log_in(&mut self, config: &CacheConfig) -> Result<()> {
        self.socket.send(&encode(SASL_LIST, &[], &[], &[])).await?;
        if self.reply().await?.0 != SUCCESS {
            return Ok(());
        }
        if let (Some(user), Some(password)) = (&config.user, &config.password) {
            let login = format!("\0{user}\0{password}");
            self.socket.send(&encode(SASL_AUTH, &[], b"PLAIN", login.as_bytes())).await?;
            if self.reply().await?.0 == SUCCESS {
                return Ok(());
            }
        }
        Err(Error::login("login refused: check USER:PASSWORD@ before the address")
            .context(&self.socket.address))
    }

    /// Reads the statistics of `group`, which is empty for the general ones.
    pub(super) async fn stats(&mut self, group: &str) -> Result<ServerStats> {
        self.socket.send(&encode(STAT, &[], group.as_bytes(), &[])).await?;
        let mut stats = ServerStats::default();
        while let Some(stat) = self.record().await?.filter(|stat| !stat.key.is_empty()) {
            stats.add(&stat.key, &stat.value);
        }
        Ok(stats)
    }

    /// Adds the records whose keys do not exist, and returns their number.
    pub(super) async fn add(&mut self, records: &[&SavedRecord<'_>]) -> Result<usize> {
        let mut requests = Vec::new();
        for &&SavedRecord { key, value, flags, expires, .. } in records {
            let expires = if expires == 0 { 0 } else { expires.max(RELATIVE_SECONDS_MAX + 1) };
            requests.extend(encode(
                ADD,
                &[flags, expires].map(u32::to_be_bytes).concat(),
                key,
                value,
            ));
        }
        self.socket.send(&requests).await?;
        let mut stored = 0;
        for _ in records {
            stored += usize::from(self.record().await?.is_some());
        }
        Ok(stored)
    }

    /// Requests the keys of `records`. Call [`Self::record`] once for each.
    pub(super) async fn request(&mut self, records: &[&SavedRecord<'_>]) -> Result<()> {
        let requests = records.iter().flat_map(|record| encode(GET, &[], record.key, &[]));
        self.socket.send(&Vec::from_iter(requests)).await
    }

    /// Receives the next reply. Returns `None` if the condition of its request has failed.
    pub(super) async fn record(&mut self) -> Result<Option<BinaryRecord>> {
        match self.reply().await? {
            (SUCCESS, record) => Ok(Some(record)),
            (NOT_FOUND | EXISTS, _) => Ok(None),
            (_, BinaryRecord { value, .. }) => {
                let reason = value.escape_ascii().to_string();
                Err(Error::transient(format!("{} replied `{reason:.200}`", self.socket.address)))
            }
        }
    }

    /// Receives the status and the contents of the next reply.
    async fn reply(&mut self) -> Result<(u16, BinaryRecord)> {
        let header = self.take(HEADER_BYTES).await?;
        let (key_bytes, extra_bytes) = (usize::from((&header[2..]).get_u16()), header[4].into());
        let (status, bytes) = ((&header[6..]).get_u16(), (&header[8..]).get_u32() as usize);
        if header[0] != RESPONSE || bytes > VALUE_BYTES_MAX || bytes < key_bytes + extra_bytes {
            let address = &self.socket.address;
            return Err(Error::fatal(format!("{address} sent an invalid binary reply")));
        }
        let mut value = self.take(bytes).await?;
        let flags = value.split_to(extra_bytes).try_get_u32().unwrap_or(0);
        let (key, unique) = (value.split_to(key_bytes), (&header[16..]).get_u64());
        Ok((status, BinaryRecord { flags, unique, key, value }))
    }

    async fn take(&mut self, bytes: usize) -> Result<Bytes> {
        while self.socket.input.len() < bytes {
            self.socket.receive().await?;
        }
        Ok(self.socket.input.split_to(bytes).freeze())
    }
}

fn encode(opcode: u8, extras: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut header = vec![REQUEST, opcode, 0, key.len() as u8, extras.len() as u8, 0, 0, 0];
    header.put_u32((extras.len() + key.len() + value.len()) as u32);
    header.resize(HEADER_BYTES, 0);
    [&header, extras, key, value].concat()
}
