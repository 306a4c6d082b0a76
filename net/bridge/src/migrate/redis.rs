//! A Redis or Valkey as the old server: `SCAN` lists its keys, and `CLIENT TRACKING` reports
//! changes. Unlike keyspace notifications, that needs no change of its configuration.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ErrorKind, Pipeline, ProtocolVersion, PushInfo, PushKind,
    RedisConnectionInfo, RedisError, Value, cmd,
};
use tokio::task::JoinSet;

use super::changed_keys::ChangedKeys;
use super::old_server::{KeyList, OldServer, Original, PAGE_KEYS, ServerUrl, TOO_LARGE};
use crate::change::{Action, expires_after};
use crate::error::{Error, Result};
use crate::tls::connect;

/// The reply of `PTTL` for a key that never expires.
const NO_EXPIRY: i64 = -1;

pub(super) struct Redis {
    connection: MultiplexedConnection,
    _driver: JoinSet<()>,
}

struct Scan {
    connection: MultiplexedConnection,
    cursor: Option<u64>,
}

impl Redis {
    /// Connects. If `changed` is given, every key that the server reports as changed is added to
    /// it, which needs Redis 6.
    pub async fn connect(
        url: &ServerUrl,
        timeout: Duration,
        changed: Option<Arc<ChangedKeys>>,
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
            tracking
                .map_err(|error| classify(error).context("cannot follow changes (use --once)"))?;
        }
        if cmd("CLUSTER").arg("INFO").exec_async(&mut connection).await.is_ok() {
            tracing::warn!("{} is part of a cluster: --from must name each primary", url.address());
        }
        Ok(Self { connection, _driver: driver })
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

fn note_push(push: PushInfo, changed: &ChangedKeys) {
    match (push.kind, push.data.into_iter().next()) {
        (PushKind::Disconnection, _) => changed.close(),
        (PushKind::Invalidate, Some(Value::Array(keys))) => {
            let keys = keys.into_iter().flat_map(redis::from_redis_value::<Vec<u8>>);
            keys.for_each(|key| changed.add(key.into()));
        }
        (PushKind::Invalidate, _) => changed.note_flush(),
        _ => {}
    }
}

#[async_trait(?Send)]
impl OldServer for Redis {
    fn keys(&self) -> Box<dyn KeyList> {
        Box::new(Scan { connection: self.connection.clone(), cursor: Some(0) })
    }

    async fn fetch(&mut self, keys: &[Bytes], value_bytes_max: usize) -> Result<Vec<Original>> {
        // A value may have 512 MiB, so the sizes are read first.
        let (mut sizes, mut values) = (Pipeline::new(), Pipeline::new());
        for key in keys {
            sizes.strlen(&key[..]);
        }
        let sizes = self.request(&sizes).await?;
        let fits =
            |size: &Value| !matches!(size, Value::Int(size) if *size as usize > value_bytes_max);
        for (key, _) in keys.iter().zip(&sizes).filter(|(_, size)| fits(size)) {
            values.cmd("GET").arg(&key[..]).pttl(&key[..]);
        }
        let mut replies = self.request(&values).await?.into_iter();
        let mut next = || original(replies.next(), replies.next());
        sizes.iter().map(|size| if fits(size) { next() } else { Ok(Err(TOO_LARGE)) }).collect()
    }
}

/// Combines the replies to `GET` and `PTTL`.
fn original(value: Option<Value>, ttl: Option<Value>) -> Result<Original> {
    let (value, expires) = match (value, ttl) {
        (Some(Value::ServerError(error)), _) | (_, Some(Value::ServerError(error))) => {
            return match error.code() {
                "WRONGTYPE" => Ok(Err("only strings can be copied")),
                "MOVED" | "ASK" => Ok(Err("another server of the cluster has it")),
                _ => Err(classify(error.into())),
            };
        }
        (Some(Value::BulkString(value)), Some(Value::Int(NO_EXPIRY))) => (value, 0),
        // Rounded down, so that the copy does not outlive the original.
        (Some(Value::BulkString(value)), Some(Value::Int(millis @ 1000..))) => {
            (value, expires_after(u32::try_from(millis / 1000).unwrap_or(u32::MAX)))
        }
        _ => return Ok(Ok(Action::Delete)),
    };
    Ok(Ok(Action::Set { value: value.into(), flags: 0, expires }))
}

#[async_trait(?Send)]
impl KeyList for Scan {
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let mut scan = cmd("SCAN");
        let reply = scan.arg(cursor).arg("COUNT").arg(PAGE_KEYS).query_async(&mut self.connection);
        let (next, keys): (u64, Vec<Vec<u8>>) = reply.await.map_err(classify)?;
        self.cursor = Some(next).filter(|next| *next != 0);
        Ok(Some(keys.into_iter().map(Bytes::from).collect()))
    }
}

/// Classifies an error as transient or fatal, and adds advice for the user.
fn classify(error: RedisError) -> Error {
    match (error.kind(), error.code()) {
        (ErrorKind::AuthenticationFailed, _) | (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) => {
            Error::fatal(format!("{error}: check the login in --from, and its rights"))
        }
        (ErrorKind::RESP3NotSupported, _) => Error::fatal("following needs Redis 6: use --once"),
        _ => Error::transient(error),
    }
}
