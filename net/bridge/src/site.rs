//! Another site as the target (docs/sites.md). A write only appends to a spool on disk, so the
//! pipeline keeps reading while that site cannot be reached.
//!
//! ```text
//! pipeline --> SiteTarget --> spool --> sender ====== ms, md with V ======> other site
//! ```
//!
//! - `entry`: a change in the spool, and the command that carries it.
//! - `spool`: the files. `window`: which part of them is sent, confirmed or no longer needed.
//! - `remote`: a connection to the other site. `sender`: the thread that uses it.
//! - `link`: the state that the threads share. `target`: the pipeline's end of it.

mod entry;
mod link;
mod remote;
mod sender;
mod spool;
mod target;
mod window;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ringcache_replication::site::SendMode;
use serde::Deserialize;

pub(crate) use self::entry::{Entry, Reply};
use self::link::{LinkOwner, SiteLink};
pub(crate) use self::remote::{RemoteSite, check_numbers};
use crate::cache::CacheConfig;
use crate::error::Result;
use crate::pipeline::{PipelineContext, Target, TargetWatch};
use crate::subscription::SiteReading;
use crate::tls::TlsConfig;

const SPOOL_BYTES: u64 = 1 << 30;
const SPOOL_BYTES_MIN: u64 = 64 << 10;
const REPEAT_SECONDS_MAX: u32 = 3600;

/// `type = "site"` as a target.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SiteConfig {
    servers: Vec<String>,
    user: Option<String>,
    password: Option<String>,
    tls: Option<TlsConfig>,
    #[serde(with = "SendSetting")]
    pub(crate) send: SendMode,
    #[serde(default)]
    pub(crate) relay: bool,
    /// Whether to copy the values again when the other site has lost records.
    #[serde(default)]
    pub(crate) refill: bool,
    /// Whether a gap flushes the other site.
    #[serde(skip)]
    pub(crate) flushes: bool,
    /// Seconds after which each delete is sent again; 0: never.
    #[serde(default)]
    repeat_after: u32,
    spool_max: Option<SpoolSize>,
    /// The folder of the spool.
    #[serde(skip)]
    pub(crate) folder: PathBuf,
    /// It outlives the targets, so that the spool is sent while the source is down.
    #[serde(skip)]
    link: OnceLock<LinkOwner>,
    /// The number of the other site, which a dry run has found.
    #[serde(skip)]
    other: OnceLock<u8>,
}

#[derive(Deserialize)]
#[serde(remote = "SendMode", rename_all = "lowercase")]
enum SendSetting {
    Deletes,
    Values,
    Invalidations,
}

/// A number of bytes, or a text such as `"512MiB"`.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "serde_json::Value")]
struct SpoolSize(u64);

impl TryFrom<serde_json::Value> for SpoolSize {
    type Error = String;

    fn try_from(value: serde_json::Value) -> Result<Self, String> {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_lowercase);
        let (number, unit) =
            text.split_at(text.find(|it: char| !it.is_ascii_digit()).unwrap_or(text.len()));
        let shift = match unit.trim() {
            "" | "b" => Some(0),
            "k" | "kb" | "kib" => Some(10),
            "m" | "mb" | "mib" => Some(20),
            "g" | "gb" | "gib" => Some(30),
            _ => None,
        };
        let bytes =
            number.parse::<u64>().ok().zip(shift).and_then(|(it, by)| it.checked_mul(1 << by));
        let bytes = bytes.filter(|bytes| (SPOOL_BYTES_MIN..1 << 60).contains(bytes));
        bytes
            .map(Self)
            .ok_or(format!("write a size of at least 64KiB, such as \"512MiB\", not {value}"))
    }
}

impl SiteConfig {
    /// Errors: settings that cannot work together.
    pub(crate) fn validate(&self) -> Result<(), String> {
        match self.repeat_after {
            _ if self.servers.is_empty() => {
                Err("`servers` is empty: add \"HOST:PORT\" of a node".into())
            }
            _ if self.refill && self.send != SendMode::Values => {
                Err("`refill` needs send = \"values\"".into())
            }
            1.. if self.send != SendMode::Deletes => {
                Err("`repeat_after` needs send = \"deletes\"".into())
            }
            0..=REPEAT_SECONDS_MAX => Ok(()),
            _ => Err(format!("`repeat_after` takes at most {REPEAT_SECONDS_MAX} seconds")),
        }
    }

    /// The address of the other site, and the login there.
    pub(crate) fn cache(&self) -> CacheConfig {
        let Self { servers, user, password, tls, .. } = self;
        let (user, password, tls) = (user.clone(), password.clone(), tls.clone());
        CacheConfig { servers: servers.clone(), user, password, tls, ..CacheConfig::default() }
    }

    /// What the source must read.
    pub(crate) fn reading(&self) -> SiteReading {
        SiteReading { mode: self.send, relays: self.relay }
    }

    /// Accepts the number of the source's site.
    ///
    /// Errors: a dry run has found the same number at the other site.
    pub(crate) fn note_own_site(&self, own: u8) -> Result<()> {
        self.link.get().into_iter().for_each(|link| link.spool.set_site(own));
        self.other.get().map_or(Ok(()), |other| check_numbers(own, *other))
    }

    /// Opens the spool and starts to send it, without waiting for the other site. A dry run only
    /// checks that site.
    pub(crate) async fn open(&self, cx: &PipelineContext) -> Result<Box<dyn Target>> {
        if cx.dry_run {
            let remote = RemoteSite::connect_patiently(&self.cache()).await?;
            remote.check_flush(self.flushes)?;
            self.other.get_or_init(|| remote.number);
            return Ok(Box::new(target::NoTarget));
        }
        if self.link.get().is_none() {
            let bytes_max = self.spool_max.map_or(SPOOL_BYTES, |size| size.0);
            let owner = LinkOwner(SiteLink::open(&self.folder, bytes_max, cx)?);
            let repeat_after =
                (self.repeat_after > 0).then(|| Duration::from_secs(self.repeat_after.into()));
            sender::start(&owner, self.cache(), repeat_after, self.flushes)?;
            self.link.get_or_init(|| owner);
        }
        Ok(Box::new(target::SiteTarget::new(self.link(), self.send)))
    }

    /// Call [`Self::open`] first.
    pub(crate) fn watch(&self) -> Box<dyn TargetWatch> {
        Box::new(target::SiteWatch { link: self.link(), mode: self.send, refills: self.refill })
    }

    fn link(&self) -> Arc<SiteLink> {
        Arc::clone(self.link.get().expect("the target is open"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_of_a_spool_has_a_unit() {
        let size = |value: serde_json::Value| SpoolSize::try_from(value).ok().map(|size| size.0);
        assert_eq!(size("2 GiB".into()), Some(2 << 30));
        assert_eq!([size("8m".into()), size((8 << 20).into())], [Some(8 << 20); 2]);
        for wrong in ["1.5g".into(), "".into(), "99999999999999g".into(), 512.into(), (-1).into()] {
            assert_eq!(size(wrong), None);
        }
    }
}
