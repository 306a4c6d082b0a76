//! A change in the spool, the command that carries it to the other site, and the reply. No I/O.
//!
//! ```text
//! 0      1     2     10        18      22        26
//! +------+-----+---------+---------+-------+---------+--------+-----+-------+
//! | kind | key | version | visited | flags | expires | length | key | value |
//! +------+-----+---------+---------+-------+---------+--------+-----+-------+
//! ```
//!
//! The second byte is the length of the key. Only a value has `flags`, `expires` and `length`.

use bytes::{Buf, BufMut};
use ringcache_engine::Version;
use ringcache_protocol::client::{MetaCode, MetaReply};
use ringcache_replication::site::{SendMode, SiteAction, SiteChange};

use crate::cache::{RELATIVE_SECONDS_MAX, push_command, push_number};
use crate::change::{Action, Change, DELETED, FIRST_COPY};

/// By their number in the spool.
const KINDS: [(SiteAction, bool); 5] = [
    (SiteAction::Store, false),
    (SiteAction::Store, true),
    (SiteAction::Delete, false),
    (SiteAction::Invalidate, false),
    (SiteAction::DeleteAny, false),
];

/// A change for another site. Without a key, it flushes that site.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Entry<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) change: SiteChange,
    is_first_copy: bool,
    value: &'a [u8],
    flags: u32,
    /// A Unix time, or 0.
    expires: u32,
}

/// The other site's reply to an entry.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Applied,
    /// It has this version or a newer one.
    Superseded,
    /// It may have dropped a newer value, so the key stays absent.
    Refused,
    /// The value is too large for it, or it has no memory.
    NoRoom,
    /// The version is more than an hour ahead of its clock.
    Ahead,
    Other(Vec<u8>),
}

impl Reply {
    pub(crate) fn of(line: &[u8]) -> Self {
        match MetaReply::parse(line).code {
            MetaCode::Done | MetaCode::NotFound => Self::Applied,
            _ if line == b"OK" => Self::Applied,
            MetaCode::Exists => Self::Superseded,
            MetaCode::NotStored => Self::Refused,
            _ if line.starts_with(b"SERVER_ERROR object too large") => Self::NoRoom,
            _ if line.starts_with(b"SERVER_ERROR out of memory") => Self::NoRoom,
            _ if line.starts_with(b"CLIENT_ERROR the version is more than") => Self::Ahead,
            _ => Self::Other(line.to_vec()),
        }
    }
}

impl<'a> Entry<'a> {
    /// The entry for a change that the rules of `mode` have selected.
    pub(crate) fn of(change: &'a Change, mode: SendMode) -> Self {
        let version = Version(change.version().unwrap_or(0));
        let (action, value, flags, expires) = match &change.action {
            Action::Set { value, flags, expires } => {
                (SiteAction::Store, &value[..], *flags, *expires)
            }
            _ if mode == SendMode::Deletes => (SiteAction::DeleteAny, &[][..], 0, 0),
            _ if change.cause == Some(DELETED) => (SiteAction::Delete, &[][..], 0, 0),
            _ => (SiteAction::Invalidate, &[][..], 0, 0),
        };
        Self {
            key: if change.action == Action::Clear { &[] } else { &change.key },
            change: SiteChange { action, version, visited: change.visited },
            is_first_copy: action == SiteAction::Store && change.cause == Some(FIRST_COPY),
            value,
            flags,
            expires,
        }
    }

    /// The same change without its value.
    pub(crate) fn as_removal(self, action: SiteAction) -> Self {
        let change = SiteChange { action, ..self.change };
        Self { change, is_first_copy: false, value: &[], flags: 0, expires: 0, ..self }
    }

    /// The same change for `compare --repair`. With `refills`, it counts as part of a first copy.
    pub(crate) fn as_repair(self, refills: bool) -> Self {
        Self { is_first_copy: refills && self.has_value(), ..self }
    }

    pub(crate) fn has_value(&self) -> bool {
        self.change.action == SiteAction::Store
    }

    /// The bytes of key and value.
    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let kind = KINDS.iter().position(|it| *it == (self.change.action, self.is_first_copy));
        out.put_slice(&[kind.expect("only a value is copied") as u8, self.key.len() as u8]);
        out.put_u64_le(self.change.version.0);
        out.put_u64_le(self.change.visited);
        if self.has_value() {
            out.put_u32_le(self.flags);
            out.put_u32_le(self.expires);
            out.put_u32_le(self.value.len() as u32);
        }
        out.put_slice(self.key);
        out.put_slice(self.value);
    }

    /// Removes the first entry from `bytes`. Returns `None` if they do not begin with one.
    pub(super) fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let (action, is_first_copy) = *KINDS.get(usize::from(bytes.try_get_u8().ok()?))?;
        let key_bytes = usize::from(bytes.try_get_u8().ok()?);
        let (version, visited) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        let mut field =
            || if action == SiteAction::Store { bytes.try_get_u32_le().ok() } else { Some(0) };
        let (flags, expires, value_bytes) = (field()?, field()?, field()?);
        let (key, value) =
            (bytes.split_off(..key_bytes)?, bytes.split_off(..value_bytes as usize)?);
        let change = SiteChange { action, version: Version(version), visited };
        Some(Self { key, change, is_first_copy, value, flags, expires })
    }

    /// Appends the command, which has a reply of one line. `now` is the Unix time. The key must be
    /// valid.
    pub(crate) fn push_command(&self, now: u32, out: &mut Vec<u8>) {
        if self.key.is_empty() {
            return out.extend_from_slice(b"flush_all\r\n");
        }
        if self.expires != 0 && self.expires <= now {
            return self.as_removal(SiteAction::Invalidate).push_command(now, out);
        }
        match self.has_value() {
            true => push_command(out, b"ms ", self.key, Some(self.value.len())),
            false => push_command(out, b"md ", self.key, None),
        }
        push_number(out, b" V", self.change.sent_version().0);
        match self.change.action {
            SiteAction::Store => self.push_value(now, out),
            SiteAction::Delete => {}
            SiteAction::Invalidate => out.extend_from_slice(b" I"),
            SiteAction::DeleteAny => push_number(out, b" E", self.change.visited),
        }
        out.extend_from_slice(b"\r\n");
    }

    fn push_value(&self, now: u32, out: &mut Vec<u8>) {
        if self.flags != 0 {
            push_number(out, b" F", self.flags.into());
        }
        if self.expires != 0 {
            // A duration does not depend on the other site's clock.
            let left = Some(self.expires - now).filter(|left| *left <= RELATIVE_SECONDS_MAX);
            push_number(out, b" T", left.unwrap_or(self.expires).into());
        }
        out.extend_from_slice(if self.is_first_copy { b" MC\r\n" } else { b"\r\n" });
        out.extend_from_slice(self.value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change::Condition;

    #[test]
    fn entries_keep_their_meaning_in_the_spool() {
        let set = |expires| Action::Set { value: "v".into(), flags: 7, expires };
        for (action, cause, mode, command) in [
            (set(0), None, SendMode::Values, "ms k 1 V130 F7\r\nv\r\n"),
            (set(1060), Some(FIRST_COPY), SendMode::Values, "ms k 1 V130 F7 T60 MC\r\nv\r\n"),
            (set(1000), None, SendMode::Values, "md k V130 I\r\n"),
            (Action::Delete, Some(DELETED), SendMode::Values, "md k V130\r\n"),
            (Action::Delete, None, SendMode::Invalidations, "md k V130 I\r\n"),
            (Action::Delete, Some(DELETED), SendMode::Deletes, "md k V2 E12\r\n"),
            (Action::Clear, None, SendMode::Deletes, "flush_all\r\n"),
        ] {
            let change =
                Change { cause, visited: 12, ..Change::new("k", action, Condition::Version(130)) };
            let (entry, mut spooled, mut sent) = (Entry::of(&change, mode), Vec::new(), Vec::new());
            entry.encode(&mut spooled);
            (0..spooled.len())
                .for_each(|end| assert_eq!(Entry::decode(&mut &spooled[..end]), None));
            Entry::decode(&mut &spooled[..]).unwrap().push_command(1000, &mut sent);
            assert_eq!(String::from_utf8(sent).unwrap(), command);
        }
    }
}
