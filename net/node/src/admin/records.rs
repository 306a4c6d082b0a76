//! `ringctl get`, `set` and `delete`. A worker executes them as it does those of any client, so
//! they are forwarded, replicated and checked in the same way. The binary protocol takes any key.

use std::io::{BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_monitor::admin::{Deletion, StoredValue};
use ringcache_monitor::key_text::unescape;
use ringcache_uring::sys;
use ringcache_worker::shared::WorkerShared;
use ringcache_worker::worker::message::{RequestSender, WorkerRequest};
use serde_json::{Value, json};

use super::AdminError;

const GET: u8 = 0;
const SET: u8 = 1;
const DELETE: u8 = 4;
/// The protocol takes a longer time to live for a Unix time.
const RELATIVE_TTL_MAX: u32 = 30 * 86_400;
const REPLY_TIME_MAX: Duration = Duration::from_secs(30);

/// A connection to a worker of this node. It is unusable after an error.
pub(super) struct OperatorSession(BufReader<UnixStream>);

impl OperatorSession {
    pub fn open(shared: &WorkerShared, requests: &RequestSender) -> Result<Self, AdminError> {
        let (own, other) = UnixStream::pair()?;
        own.set_read_timeout(Some(REPLY_TIME_MAX))?;
        own.set_write_timeout(Some(REPLY_TIME_MAX))?;
        other.set_nonblocking(true)?;
        requests.send(shared.clients.assign(), WorkerRequest::OpenOperator(other.into()))?;
        Ok(Self(BufReader::new(own)))
    }

    pub fn get(&mut self, key: &str) -> Result<Option<StoredValue>, AdminError> {
        self.0.get_mut().write_all(&frame(GET, &[], key, &[])?)?;
        Ok(self.reply()?.and_then(|body| {
            let (flags, value) = body.split_first_chunk()?;
            Some(StoredValue {
                flags: u32::from_be_bytes(*flags),
                value_base64: STANDARD.encode(value),
            })
        }))
    }

    pub fn set(
        &mut self,
        key: &str,
        flags: u32,
        ttl: u32,
        value: &[u8],
    ) -> Result<Value, AdminError> {
        let base = if ttl > RELATIVE_TTL_MAX { sys::unix_millis() / 1000 } else { 0 };
        let end = i32::try_from(base + u64::from(ttl))
            .map_err(|_| AdminError::new("--ttl must end before 2038"))?;
        let extras = [flags.to_be_bytes(), end.to_be_bytes()];
        self.0.get_mut().write_all(&frame(SET, extras.as_flattened(), key, value)?)?;
        self.reply()?
            .map(|_| json!({ "bytes": value.len() }))
            .ok_or_else(|| AdminError::new("not stored"))
    }

    pub fn delete_one(&mut self, key: &str) -> Result<Deletion, AdminError> {
        Ok(Deletion { keys: self.delete(&[key])?, warning: None })
    }

    /// Deletes a few escaped keys in one round trip. Returns how many of them existed.
    pub fn delete(&mut self, keys: &[impl AsRef<str>]) -> Result<u64, AdminError> {
        let frames = keys.iter().map(|key| frame(DELETE, &[], key.as_ref(), &[]));
        self.0.get_mut().write_all(&frames.collect::<Result<Vec<_>, _>>()?.concat())?;
        keys.iter().map(|_| Ok(u64::from(self.reply()?.is_some()))).sum()
    }

    /// The body of the next reply, or `None` for a miss.
    fn reply(&mut self) -> Result<Option<Vec<u8>>, AdminError> {
        let mut header = [[0; 4]; 6];
        self.0.read_exact(header.as_flattened_mut())?;
        let mut body = vec![0; u32::from_be_bytes(header[2]) as usize];
        self.0.read_exact(&mut body)?;
        match header[1] {
            [.., 0, 0] => Ok(Some(body)),
            [.., 0, 1] => Ok(None),
            _ => Err(AdminError::new(format!(
                "the cache answers: {}",
                String::from_utf8_lossy(&body)
            ))),
        }
    }
}

fn frame(opcode: u8, extras: &[u8], key: &str, value: &[u8]) -> Result<Vec<u8>, AdminError> {
    let key = unescape(key);
    if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
        return Err(AdminError::new(format!("a key has 1 to {KEY_BYTES_MAX} bytes")));
    }
    let front = [0x80, opcode, 0, key.len() as u8, extras.len() as u8, 0, 0, 0];
    let length = ((extras.len() + key.len() + value.len()) as u32).to_be_bytes();
    Ok([&front[..], &length, &[0; 12], extras, &key, value].concat())
}
