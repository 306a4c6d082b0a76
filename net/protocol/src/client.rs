//! The client's side of the meta protocol and of `stats`. Callers have their own sockets.

use std::collections::BTreeMap;
use std::str::FromStr;

use ringcache_engine::limits::KEY_BYTES_MAX;

use crate::wire::base64;
use crate::wire::number::push_u64;

/// A meta command up to its flags.
#[derive(Clone, Copy, Debug)]
pub struct MetaRequest<'a> {
    /// The command and a space, such as `mg `.
    pub name: &'a [u8],
    /// Any bytes that [`Self::is_valid_key`] accepts.
    pub key: &'a [u8],
    /// The length of the value of `ms`.
    pub value_bytes: Option<usize>,
}

impl MetaRequest<'_> {
    /// Whether a command can name `key`. The limit applies to the encoded key.
    pub fn is_valid_key(key: &[u8]) -> bool {
        (1..=KEY_BYTES_MAX).contains(&key.len())
            && (key.len() <= KEY_BYTES_MAX / 4 * 3 || !needs_base64(key))
    }

    /// The caller appends the flags and the line end afterwards.
    #[inline]
    pub fn append_to(self, out: &mut Vec<u8>) {
        let is_encoded = needs_base64(self.key);
        out.extend_from_slice(self.name);
        if is_encoded {
            base64::encode(self.key, out)
        } else {
            out.extend_from_slice(self.key)
        }
        if let Some(bytes) = self.value_bytes {
            out.push(b' ');
            push_u64(out, bytes as u64);
        }
        if is_encoded {
            out.extend_from_slice(b" b");
        }
    }
}

fn needs_base64(key: &[u8]) -> bool {
    key.iter().any(|byte| matches!(byte, b' ' | b'\r' | b'\n' | 0))
}

/// The flag `A` of `me`, with which a copy gets the age of its original.
#[derive(Clone, Copy, Debug, Default)]
pub struct CopyAge {
    /// The CAS unique of the copy. Any other record stays as it is.
    pub unique: u64,
    /// The size of all records that were used more recently, in percent of the cache's memory.
    pub newer_percent: u16,
    /// The time since the last use.
    pub idle_seconds: u32,
    /// Whether the original was read.
    pub was_read: bool,
}

impl CopyAge {
    /// Appends a space and the flag.
    pub fn append_to(self, out: &mut Vec<u8>) {
        out.extend_from_slice(b" A");
        push_u64(out, self.unique);
        for number in [self.newer_percent.into(), self.idle_seconds.into(), self.was_read.into()] {
            out.push(b',');
            push_u64(out, number);
        }
    }

    pub(crate) fn parse(flag: &[u8]) -> Option<Self> {
        let mut numbers = flag.strip_prefix(b"A")?.split(|byte| *byte == b',');
        Some(Self {
            unique: number(numbers.next()?)?,
            newer_percent: number(numbers.next()?)?,
            idle_seconds: number(numbers.next()?)?,
            was_read: numbers.next()? == b"1",
        })
    }
}

/// The first word of a reply to a meta command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaCode {
    /// `HD`, or `OK` from a memcached before 1.6.10
    Done,
    /// `VA`, with the length of the value that follows the line.
    Value(u32),
    /// `EN`
    Miss,
    /// `NF`
    NotFound,
    /// `NS`
    NotStored,
    /// `EX`
    Exists,
    /// `MN`
    NoOp,
    /// An error, or a line of another protocol.
    Other,
}

/// The first line of a reply to a meta command.
#[derive(Clone, Copy, Debug)]
pub struct MetaReply<'a> {
    /// The outcome.
    pub code: MetaCode,
    flags: &'a [u8],
}

impl<'a> MetaReply<'a> {
    /// Parses a line without its end.
    #[inline]
    pub fn parse(line: &'a [u8]) -> Self {
        let mut flags = line;
        let code = match take_word(&mut flags) {
            b"HD" | b"OK" => MetaCode::Done,
            b"VA" => number(take_word(&mut flags)).map_or(MetaCode::Other, MetaCode::Value),
            b"EN" => MetaCode::Miss,
            b"NF" => MetaCode::NotFound,
            b"NS" => MetaCode::NotStored,
            b"EX" => MetaCode::Exists,
            b"MN" => MetaCode::NoOp,
            _ => MetaCode::Other,
        };
        Self { code, flags: if code == MetaCode::Other { &[] } else { flags } }
    }

    /// The text after the flag `name`, which is empty for flags such as `W`.
    pub fn flag(self, name: u8) -> Option<&'a [u8]> {
        self.flags.split(|byte| *byte == b' ').find_map(|word| word.strip_prefix(&[name]))
    }

    /// The number after the flag `name`, if the command has succeeded.
    pub fn number<T: FromStr>(self, name: u8) -> Option<T> {
        number(
            self.flag(name).filter(|_| matches!(self.code, MetaCode::Done | MetaCode::Value(_)))?,
        )
    }

    /// Whether the reply is about `key`; `None` if it has no flag `k`.
    pub fn is_about(self, key: &[u8]) -> Option<bool> {
        let (named, mut decoded) = (self.flag(b'k')?, [0; KEY_BYTES_MAX + 2]);
        Some(match self.flag(b'b') {
            Some(_) => {
                base64::decode(named, &mut decoded).is_some_and(|end| decoded[..end] == *key)
            }
            None => named == key,
        })
    }
}

fn take_word<'a>(line: &mut &'a [u8]) -> &'a [u8] {
    let mut parts = line.splitn(2, |byte| *byte == b' ');
    let word = parts.next().unwrap_or_default();
    *line = parts.next().unwrap_or_default();
    word
}

fn number<T: FromStr>(word: &[u8]) -> Option<T> {
    str::from_utf8(word).ok()?.parse().ok()
}

/// The reply to a `stats` command. It keeps at most [`Self::LINES_MAX`] lines.
#[derive(Debug, Default)]
pub struct ServerStats(BTreeMap<String, String>);

impl ServerStats {
    /// More lines than any server sends.
    pub const LINES_MAX: usize = 4096;

    /// Adds a line without its end. Returns false if it ends the reply, like `END` or an error.
    pub fn add_line(&mut self, line: &[u8]) -> bool {
        let Some(mut value) = line.strip_prefix(b"STAT ") else { return false };
        self.add(take_word(&mut value), value);
        true
    }

    /// Adds a statistic of the binary protocol.
    pub fn add(&mut self, name: &[u8], value: &[u8]) {
        if self.0.len() < Self::LINES_MAX {
            let [name, value] = [name, value].map(|it| String::from_utf8_lossy(it).into_owned());
            self.0.insert(name, value);
        }
    }

    /// The value of a statistic.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The value of a statistic, if it is a whole number.
    pub fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// The hexadecimal ID of the server's cluster.
    pub fn cluster_id(&self) -> Option<String> {
        self.text("ringcache_cluster_id").map(String::from)
    }

    /// In `stats settings`: the prefixes of locks. `None`: the server has no such setting.
    pub fn lock_prefixes(&self) -> Option<Vec<Vec<u8>>> {
        Some(match self.text("lock_prefix")? {
            "" | "off" => Vec::new(),
            list => list.split(',').map(Vec::from).collect(),
        })
    }
}
