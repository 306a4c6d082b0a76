//! The parts of a cache source that only another site needs.

use std::time::Duration;

use bytes::Bytes;
use ringcache_engine::{Now, RecordContent, RecordHead};
use ringcache_replication::site::{SendMode, SiteAction, SiteRules};

use super::Consumer;
use super::connection::NodeDialler;
use super::topology::{self, Layout};
use crate::change::{Action, COPIED, Change, Condition, DELETED, FIRST_COPY};
use crate::error::{Error, Result};

/// The time in which a new `site` setting reaches all nodes.
pub(crate) const SETTING_TIME: Duration = Duration::from_secs(1);

/// The changes that another site receives.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct SiteReading {
    pub(crate) mode: SendMode,
    pub(crate) relays: bool,
}

/// Finds the layout and, if the consumer is a site, the rules for it.
///
/// Errors: the consumer is a site, and these nodes are none.
pub(super) async fn discover(
    dialler: &NodeDialler,
    nodes: &[String],
    consumer: Consumer,
) -> Result<(Layout, Option<SiteRules>)> {
    let mut layout = topology::discover(dialler, nodes).await?;
    let Consumer::Site(SiteReading { mode, relays }) = consumer else { return Ok((layout, None)) };
    if layout.site.is_none() {
        tokio::time::sleep(SETTING_TIME).await;
        layout = topology::discover(dialler, nodes).await?;
    }
    let step = if layout.is_cluster() { "run" } else { "start its nodes with --cluster, and run" };
    let advice = format!("`from` is no site: {step} `ringctl cluster set site NUMBER`");
    let site = layout.site.ok_or_else(|| Error::fatal(advice))?;
    Ok((layout, Some(SiteRules { site, mode, relays })))
}

/// The part of the log that a link reads.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum LogPart {
    /// With the Unix time in milliseconds at which it began.
    FirstCopy(u64),
    LaterCopy,
    Changes,
}

/// The change for another site, if it needs the record. `visited` is that of its `SiteRecord`.
pub(super) fn change_of(
    rules: &SiteRules,
    (head, content, visited): (&RecordHead<'_>, RecordContent<'_>, u64),
    part: LogPart,
    clocks: Now,
) -> Option<Change> {
    let change = rules.select(head.version, &content, visited)?;
    let (action, cause) = match (change.action, content) {
        (SiteAction::Store, RecordContent::Value { flags, value }) => {
            let (value, expires) =
                (Bytes::copy_from_slice(value), head.expiry.unix_seconds(clocks));
            let cause = match part {
                // A copy is mixed with new changes, which a newer value may already have replaced.
                LogPart::FirstCopy(until) if head.version.unix_millis() < until => Some(FIRST_COPY),
                LogPart::FirstCopy(_) | LogPart::LaterCopy => Some(COPIED),
                LogPart::Changes => None,
            };
            (Action::Set { value, flags, expires }, cause)
        }
        (SiteAction::Delete | SiteAction::DeleteAny, _) => (Action::Delete, Some(DELETED)),
        _ => (Action::Delete, Some("discarded")),
    };
    let (key, condition) = (Bytes::copy_from_slice(head.key), Condition::Version(change.version.0));
    Some(Change { cause, visited: change.visited, ..Change::new(key, action, condition) })
}
