//! A Redis or Valkey as the old server: `SCAN` lists its keys, and `CLIENT TRACKING` reports
//! changes. Unlike keyspace notifications, that needs no change of its configuration.

mod layout;

use std::num::NonZeroU32;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ErrorKind, Pipeline, ProtocolVersion, PushInfo, PushKind,
    RedisConnectionInfo, RedisError, Value, cmd,
};
use tokio::task::JoinSet;

use super::changed_keys::Reporter;
use super::leftovers::LeftoverReason;
use super::old_server::{OldServer, Original, Survey};
use crate::change::{Action, expires_after};
use crate::error::{Error, Result};
use crate::fleet::{KeySink, ListedKey, PAGE_KEYS};
use crate::server_url::ServerUrl;
use crate::tls::connect;

/// The reply of `PTTL` for a key that never expires.
const NO_EXPIRY: i64 = -1;
/// The reply of `PTTL` for a key that does not exist.
const NO_KEY: i64 = -2;
/// The approximate memory of a record without its key and value.
const RECORD_OVERHEAD_BYTES: u32 = 48;

pub(super) struct Redis {
    connection: MultiplexedConnection,
    database: u16,
    /// Whether the reads of this connection count as uses of a key.
    touches_keys: bool,
    _driver: JoinSet<()>,
}

impl Redis {
    /// Connects. If `changed` is given, every key that the server reports as changed is added to
    /// it, which needs Redis 6.
    pub async fn connect(
        url: &ServerUrl,
        timeout: Duration,
        changed: Option<Reporter>,
    ) -> Result<Self> {
        let mut login = login(url);
        let mut config = AsyncConnectionConfig::new().set_response_timeout(Some(timeout));
        if let Some(changed) = changed.clone() {
            login = login.set_protocol(ProtocolVersion::RESP3);
            config = config.set_push_sender(move |push| {
                note_push(push, &changed);
                Ok::<(), ()>(())
            });
        }
        let stream = connect(url.address(), url.access.tls.as_ref()).await?;
        let opened = MultiplexedConnection::new_with_config(&login, stream, config).await;
        let (mut connection, driving) = opened.map_err(classify)?;
        let mut driver = JoinSet::new();
        driver.spawn(driving);
        if changed.is_some() {
            let tracking =
                cmd("CLIENT").arg(&["TRACKING", "ON", "BCAST"]).exec_async(&mut connection).await;
            // A server without this command will not have it at a retry either.
            let explain = |error: RedisError| match error.code() {
                Some("ERR") if error.to_string().contains("unknown") => Error::fatal(error),
                _ => classify(error),
            };
            tracking
                .map_err(|error| explain(error).context("cannot follow changes (use --once)"))?;
        }
        // A replica in a cluster serves keys only after this command. Other servers may refuse it.
        let _ = cmd("READONLY").exec_async(&mut connection).await;
        let no_touch = cmd("CLIENT").arg(&["NO-TOUCH", "ON"]).exec_async(&mut connection).await;
        let (database, touches_keys) = (url.database.unwrap_or(0), no_touch.is_err());
        Ok(Self { connection, database, touches_keys, _driver: driver })
    }

    async fn scan(mut self, sink: KeySink, rate: Option<NonZeroU32>) -> Result<()> {
        let (mut cursor, mut usage) = (0, "IDLETIME");
        loop {
            let mut scan = cmd("SCAN");
            let reply =
                scan.arg(cursor).arg("COUNT").arg(PAGE_KEYS).query_async(&mut self.connection);
            let (next, mut keys): (u64, Vec<Vec<u8>>) = reply.await.map_err(classify)?;
            let pause = rate.map(|rate| Duration::from_secs(keys.len() as u64) / rate.get());
            keys.retain(|key| sink.selects(key));
            let mut commands = Pipeline::new();
            for key in &keys {
                commands.cmd("OBJECT").arg(usage).arg(key).strlen(key);
            }
            let replies = self.request(&commands).await?;
            let is_lfu = |reply: &Value| match reply {
                Value::ServerError(error) => error.details().is_some_and(|it| it.contains("LFU")),
                _ => false,
            };
            if usage == "IDLETIME" && replies.iter().any(is_lfu) {
                usage = "FREQ";
                continue;
            }
            let listed = |(key, replies): (Vec<u8>, &[Value])| {
                let [used, size] =
                    [0, 1].map(|at| redis::from_redis_value_ref(&replies[at]).unwrap_or(0_u32));
                // A frequency is no time, but gives the order in which the server would evict.
                let idle_seconds =
                    if usage == "FREQ" { 255_u32.saturating_sub(used) } else { used };
                let bytes = size.saturating_add(key.len() as u32 + RECORD_OVERHEAD_BYTES);
                ListedKey { key: key.into(), idle_seconds, bytes, ..ListedKey::default() }
            };
            sink.add(keys.into_iter().zip(replies.chunks(2)).map(listed).collect()).await;
            if next == 0 {
                return Ok(());
            }
            cursor = next;
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Reads the keys with `GET`, or with `GETRANGE` up to and including the byte at `last`.
    /// Returns the replies for the value and the time to live of each key.
    async fn read(&mut self, keys: &[&Bytes], last: Option<usize>) -> Result<Vec<(Value, Value)>> {
        let mut commands = Pipeline::new();
        for key in keys {
            match last {
                Some(last) => commands.cmd("GETRANGE").arg(&key[..]).arg(0).arg(last),
                None => commands.cmd("GET").arg(&key[..]),
            };
            commands.pttl(&key[..]);
        }
        let mut replies = self.request(&commands).await?.into_iter();
        Ok(std::iter::from_fn(|| replies.next().zip(replies.next())).collect())
    }

    /// Returns the reply to each command, including errors.
    async fn request(&mut self, commands: &Pipeline) -> Result<Vec<Value>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        self.connection.send_packed_commands(commands, 0, commands.len()).await.map_err(classify)
    }
}

fn login(url: &ServerUrl) -> RedisConnectionInfo {
    let login = RedisConnectionInfo::default().set_db(url.database.unwrap_or(0).into());
    let login = url.access.user.iter().fold(login, RedisConnectionInfo::set_username);
    url.access.password.iter().fold(login, RedisConnectionInfo::set_password)
}

fn note_push(push: PushInfo, changed: &Reporter) {
    match (push.kind, push.data.into_iter().next()) {
        (PushKind::Disconnection, _) => changed.close(),
        (PushKind::Invalidate, Some(Value::Array(keys))) => {
            let keys = keys.into_iter().flat_map(redis::from_redis_value::<Vec<u8>>);
            keys.for_each(|key| changed.add(key.into(), false));
        }
        (PushKind::Invalidate, _) => changed.note_gap(),
        _ => {}
    }
}

#[async_trait(?Send)]
impl OldServer for Redis {
    async fn survey(&mut self) -> Result<Survey> {
        self.read_layout().await
    }

    async fn key_count(&mut self) -> Result<Option<u64>> {
        Ok(cmd("DBSIZE").query_async(&mut self.connection).await.ok())
    }

    fn keys(&self, sink: KeySink, rate: Option<NonZeroU32>) -> BoxFuture<'static, Result<()>> {
        let lister = Self { connection: self.connection.clone(), _driver: JoinSet::new(), ..*self };
        Box::pin(lister.scan(sink, rate))
    }

    async fn uniques_and_sizes(&mut self, keys: &[Bytes]) -> Result<Vec<(u64, usize)>> {
        let mut commands = Pipeline::new();
        for key in keys {
            commands.strlen(&key[..]);
        }
        let size = |reply| match reply {
            Value::Int(size) => Ok((0, size as usize)),
            Value::ServerError(error) => obstacle(error.into()).map(|_| (0, 0)),
            _ => Ok((0, 0)),
        };
        self.request(&commands).await?.into_iter().map(size).collect()
    }

    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>> {
        // A value may have grown to 512 MiB since its size was read, so only a range is read.
        let keys: Vec<_> = keys.iter().collect();
        let mut replies = self.read(&keys, Some(value_bytes_max.min(i32::MAX as usize))).await?;
        let unclear: Vec<_> = (0..replies.len()).filter(|at| needs_get(&replies[*at])).collect();
        let unclear_keys: Vec<_> = unclear.iter().map(|at| keys[*at]).collect();
        for (at, reply) in unclear.into_iter().zip(self.read(&unclear_keys, None).await?) {
            replies[at] = reply;
        }
        replies.into_iter().map(original).collect()
    }
}

/// Whether `GETRANGE` was refused, or has returned the empty range, which can also mean that the
/// key was created just after it.
fn needs_get(replies: &(Value, Value)) -> bool {
    match replies {
        (Value::BulkString(value), ttl) => value.is_empty() && *ttl != Value::Int(NO_KEY),
        (Value::ServerError(error), _) => matches!(error.code(), "NOPERM" | "ERR"),
        _ => false,
    }
}

/// Returns the reason for an error that concerns only one key, and fails for all other errors.
fn obstacle(error: RedisError) -> Result<LeftoverReason> {
    match error.code() {
        Some("WRONGTYPE") => Ok(LeftoverReason::OtherTypes),
        Some("MOVED" | "ASK") => Ok(LeftoverReason::OtherPrimaries),
        _ => Err(classify(error)),
    }
}

/// Combines the replies for a key's value and its time to live.
fn original(replies: (Value, Value)) -> Result<Original> {
    let (value, expires) = match replies {
        (Value::ServerError(error), _) | (_, Value::ServerError(error)) => {
            return obstacle(error.into()).map(Err);
        }
        (Value::BulkString(value), Value::Int(NO_EXPIRY)) => (value, 0),
        // Rounded down, so that the copy does not outlive the original.
        (Value::BulkString(value), Value::Int(millis @ 1000..)) => {
            (value, expires_after(u32::try_from(millis / 1000).unwrap_or(u32::MAX)))
        }
        _ => return Ok(Ok(Action::Delete)),
    };
    Ok(Ok(Action::Set { value: value.into(), flags: 0, expires }))
}

/// Classifies an error as transient or fatal, and adds advice for the user.
fn classify(error: RedisError) -> Error {
    match (error.kind(), error.code()) {
        (ErrorKind::AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) => {
            Error::login(format!("{error}: check the login in --from, and its rights"))
        }
        (ErrorKind::RESP3NotSupported, _) => Error::fatal("following needs Redis 6: use --once"),
        _ => Error::transient(error),
    }
}
