//! Adds and reads records over the binary protocol. Only that can name a key of more than 186 bytes
//! that contains spaces or line ends.

use bytes::{Buf, BufMut, Bytes};

use super::connection::{RELATIVE_SECONDS_MAX, VALUE_BYTES_MAX};
use super::server::ServerStats;
use super::{CacheConfig, CacheConnection};
use crate::error::{Error, Result};
use crate::socket::BufferedSocket;
use crate::tls::connect;

const HEADER_BYTES: usize = 24;
const REQUEST: u8 = 0x80;
const RESPONSE: u8 = 0x81;
const GET: u8 = 0;
const ADD: u8 = 2;
const SUCCESS: u16 = 0;
const NOT_FOUND: u16 = 1;
const EXISTS: u16 = 2;

/// It has no timeouts, and must be dropped after an error.
pub(super) struct BinaryConnection(BufferedSocket);

/// The reply to a request whose condition has held.
pub(super) struct BinaryRecord {
    pub(super) flags: u32,
    pub(super) unique: u64,
    pub(super) value: Bytes,
}

impl BinaryConnection {
    /// Connects to the server of `text`. Returns `None` if it speaks only the text protocol.
    pub(super) async fn open(
        config: &CacheConfig,
        text: &mut CacheConnection,
    ) -> Result<Option<Self>> {
        let settings = ServerStats::read(text, "stats settings").await?;
        if settings.text("binding_protocol") != Some("auto-negotiate")
            || settings.text("auth_enabled_ascii") == Some("yes")
        {
            return Ok(None);
        }
        let stream = connect(text.address(), config.tls.as_ref()).await?;
        Ok(Some(Self(BufferedSocket::new(text.address(), stream))))
    }

    /// Returns false if the key exists. `expires` is a Unix time, or 0.
    pub(super) async fn add(
        &mut self,
        key: &[u8],
        value: &[u8],
        flags: u32,
        expires: u32,
    ) -> Result<bool> {
        let expires = if expires == 0 { 0 } else { expires.max(RELATIVE_SECONDS_MAX + 1) };
        let extras = [flags.to_be_bytes(), expires.to_be_bytes()].concat();
        Ok(self.request(ADD, &extras, key, value).await?.is_some())
    }

    pub(super) async fn get(&mut self, key: &[u8]) -> Result<Option<BinaryRecord>> {
        self.request(GET, &[], key, &[]).await
    }

    async fn request(
        &mut self,
        opcode: u8,
        extras: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<BinaryRecord>> {
        let mut request = vec![REQUEST, opcode, 0, key.len() as u8, extras.len() as u8, 0, 0, 0];
        request.put_u32((extras.len() + key.len() + value.len()) as u32);
        request.resize(HEADER_BYTES, 0);
        self.0.send(&[&request, extras, key].concat()).await?;
        self.0.send(value).await?;
        let header = self.take(HEADER_BYTES).await?;
        let (status, bytes) = ((&header[6..]).get_u16(), (&header[8..]).get_u32() as usize);
        if header[0] != RESPONSE || bytes > VALUE_BYTES_MAX {
            return Err(Error::fatal(format!("{} sent an invalid binary reply", self.0.address)));
        }
        let mut value = self.take(bytes).await?;
        match status {
            SUCCESS => {
                let flags = value.try_get_u32().unwrap_or(0);
                Ok(Some(BinaryRecord { flags, unique: (&header[16..]).get_u64(), value }))
            }
            NOT_FOUND | EXISTS => Ok(None),
            _ => {
                let reason = value.escape_ascii().to_string();
                Err(Error::transient(format!("{} replied `{reason:.200}`", self.0.address)))
            }
        }
    }

    async fn take(&mut self, bytes: usize) -> Result<Bytes> {
        while self.0.input.len() < bytes {
            self.0.receive().await?;
        }
        Ok(self.0.input.split_to(bytes).freeze())
    }
}
