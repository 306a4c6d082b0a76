//! The commands with which a node makes up for a write that the key's primary may have missed.
//! Only nodes send them, and their reply is empty. Earlier releases reply `ERROR`.
//!
//! ```text
//! "evict " [age in milliseconds, 4][doubt, 1][key]
//! "evict-group " [age in milliseconds, 4]
//! ```
//!
//! An age needs no common clock. The time in transit makes the write seem later, which can only
//! evict more. A long delay can evict the record of the write itself, so a proxy first asks with a
//! [`Doubt::Question`]. Only that command can get the reply [`SEEMS_STALE`].

use std::time::Duration;

use ringcache_engine::limits::KEY_BYTES_MAX;
use ringcache_engine::{Now, Version};

use crate::forward::DISCARD;
use crate::wire::base64;
use crate::wire::frame::{BinaryHeader, HEADER_BYTES, Opcode, REQUEST, RESPONSE};
use crate::wire::line::Tokens;

const EVICT: &[u8] = b"evict ";
const EVICT_GROUP: &[u8] = b"evict-group ";
/// The reply to `evict-group` while the eviction is not complete.
pub const NOT_YET: &[u8] = b"SERVER_ERROR not yet\r\n";
/// The reply to a [`Doubt::Question`] if an eviction would have removed the record.
pub const SEEMS_STALE: &[u8] = b"SERVER_ERROR seems stale\r\n";

/// Which records of its key a missed write makes stale. A later variant covers more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Doubt {
    /// None, because the write depends on the stored value. The reply to its eviction only shows
    /// that the write is no longer on its way.
    Conditional,
    /// The same records as [`Doubt::Unreplicated`]. But if such a record is in memory, the primary
    /// keeps it and replies [`SEEMS_STALE`].
    Question,
    /// Those from before it. A primary has acknowledged the write, and may have passed it on.
    Unreplicated,
    /// Those too that the present primary has not written itself: another clock has dated them.
    Failed,
    /// All of them.
    Unordered,
}

impl Doubt {
    /// The index is the byte in a [`KeyEviction`].
    const BY_CODE: [Self; 5] =
        [Self::Unreplicated, Self::Failed, Self::Unordered, Self::Conditional, Self::Question];

    /// Whether the record is probably stale, which justifies misses. Nearly all acknowledged writes
    /// have been replicated.
    #[inline]
    pub fn is_likely(self) -> bool {
        self >= Self::Failed
    }
}

/// Evicts a key, unless it has been written since a missed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyEviction<'k> {
    /// The time since that write.
    pub age: Duration,
    /// What is known about it.
    pub doubt: Doubt,
    /// Its key.
    pub key: &'k [u8],
}

impl<'k> KeyEviction<'k> {
    /// The command.
    pub fn to_bytes(self) -> Vec<u8> {
        let code = Doubt::BY_CODE.iter().position(|doubt| *doubt == self.doubt);
        let code = code.expect("every doubt has a code") as u8;
        [EVICT, &encode_age(self.age), &[code], self.key].concat()
    }

    /// A command that earlier releases know. It evicts the key in any case.
    pub fn to_discard(self) -> Vec<u8> {
        [DISCARD, self.key].concat()
    }

    /// Returns `None` for another command.
    pub fn parse(command: &'k [u8]) -> Option<Self> {
        let (age, rest) = split_age(command.strip_prefix(EVICT)?)?;
        let (doubt, key) = rest.split_first()?;
        let doubt = *Doubt::BY_CODE.get(usize::from(*doubt))?;
        (1..=KEY_BYTES_MAX).contains(&key.len()).then_some(Self { age, doubt, key })
    }

    /// The highest version that is evicted. Former primaries have issued those up to `inherited`.
    pub fn newest_stale(self, inherited: Version, now: Now) -> Version {
        let missed = Version::last_of(now.unix_millis.saturating_sub(self.age.as_millis() as u64));
        match self.doubt {
            Doubt::Conditional => Version::ZERO,
            Doubt::Question | Doubt::Unreplicated => missed,
            Doubt::Failed => missed.max(inherited),
            Doubt::Unordered => Version(u64::MAX),
        }
    }
}

/// The command that evicts all records of a primary, unless it has done so within `age`.
pub fn group_eviction(age: Duration) -> Vec<u8> {
    [EVICT_GROUP, &encode_age(age)].concat()
}

/// The age in a command of [`group_eviction`]; `None` for another command.
#[inline]
pub fn parse_group_eviction(command: &[u8]) -> Option<Duration> {
    split_age(command.strip_prefix(EVICT_GROUP)?).map(|(age, _)| age)
}

/// Changes the age in one of these commands.
pub fn set_age(command: &mut [u8], age: Duration) {
    if let Some(name) = [EVICT, EVICT_GROUP].iter().find(|name| command.starts_with(name)) {
        command[name.len()..][..4].copy_from_slice(&encode_age(age));
    }
}

fn encode_age(age: Duration) -> [u8; 4] {
    u32::try_from(age.as_millis()).unwrap_or(u32::MAX).to_le_bytes()
}

fn split_age(bytes: &[u8]) -> Option<(Duration, &[u8])> {
    let (millis, rest) = bytes.split_first_chunk()?;
    Some((Duration::from_millis(u32::from_le_bytes(*millis).into()), rest))
}

/// Whether the reply to a write says that it has changed nothing. A quiet command has none.
#[inline]
pub fn is_rejection(reply: &[u8]) -> bool {
    match reply {
        [RESPONSE, _, _, _, _, _, high, low, ..] => [*high, *low] != [0, 0],
        // EXISTS, NOT_FOUND, NOT_STORED, their meta forms, and CLIENT_ERROR.
        _ => matches!(reply, [b'E' | b'N' | b'C', ..]),
    }
}

/// A write after which a client expects the former value to be gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invalidation {
    /// Its key.
    pub key: Box<[u8]>,
    /// Whether it leaves a record.
    pub stores: bool,
    /// Whether it depends on the stored value, unlike a `set`, a `replace` or a `delete`. Its
    /// client looks at the reply, so it only counts after it has succeeded.
    pub is_conditional: bool,
}

impl Invalidation {
    /// Reads a forwarded command up to its value. Returns `None` for commands that change no value.
    pub fn of(head: &[u8]) -> Option<Self> {
        if let Some(key) = head.strip_prefix(DISCARD) {
            return Some(Self { key: key.into(), stores: false, is_conditional: false });
        }
        if head.first() == Some(&REQUEST) {
            return Self::of_binary(head);
        }
        let line = head.split(|byte| matches!(byte, b'\r' | b'\n')).next()?;
        let mut tokens = Tokens::of(line);
        let verb = tokens.next()?;
        let set = Self { key: tokens.next()?.into(), stores: true, is_conditional: false };
        match verb {
            b"set" | b"replace" => Some(set),
            b"delete" => Some(Self { stores: false, ..set }),
            b"add" | b"cas" | b"append" | b"prepend" | b"incr" | b"decr" => {
                Some(Self { is_conditional: true, ..set })
            }
            b"ms" => set.with_meta_flags(tokens.skip(1)),
            b"md" => Self { stores: false, ..set }.with_meta_flags(tokens),
            b"ma" => Self { is_conditional: true, ..set }.with_meta_flags(tokens),
            _ => None,
        }
    }

    fn of_binary(head: &[u8]) -> Option<Self> {
        let header = BinaryHeader::read(head)?;
        let is_conditional = match header.tag.opcode {
            Opcode::Set | Opcode::Replace | Opcode::Delete => header.cas != 0,
            Opcode::Add | Opcode::Append | Opcode::Prepend => true,
            Opcode::Increment | Opcode::Decrement => true,
            _ => return None,
        };
        let key = head.get(HEADER_BYTES + header.extras_bytes..)?.get(..header.key_bytes)?;
        Some(Self { key: key.into(), stores: header.tag.opcode != Opcode::Delete, is_conditional })
    }

    fn with_meta_flags<'t>(mut self, flags: impl Iterator<Item = &'t [u8]>) -> Option<Self> {
        let mut is_encoded = false;
        for flag in flags {
            match flag {
                [b'M', b'S' | b's' | b'R' | b'r'] => {}
                [b'M' | b'C', ..] => self.is_conditional = true,
                [b'I' | b'x', ..] => self.stores = true,
                [b'b', ..] => is_encoded = true,
                _ => {}
            }
        }
        if is_encoded {
            let mut decoded = [0; KEY_BYTES_MAX];
            let bytes = base64::decode(&self.key, &mut decoded)?;
            self.key = decoded[..bytes].into();
        }
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_that_depend_on_the_stored_value_count_only_after_success() {
        for head in ["add k 0 0 1", "cas k 0 0 1 2", "decr k 1", "ms k 1 MA", "ma aw== b"] {
            let write = Invalidation::of(head.as_bytes()).expect(head);
            assert!(write.is_conditional && write.stores && *write.key == *b"k", "{head}");
        }
        let binary = |status| [RESPONSE, 5, 0, 0, 0, 0, 0, status];
        for reply in [&b"EXISTS"[..], b"NOT_STORED", b"NF", b"EX", b"CLIENT_ERROR", &binary(2)] {
            assert!(is_rejection(reply), "{reply:?}");
        }
        for reply in [&b"STORED"[..], b"HD", b"VA 1", b"17", b"", &binary(0)] {
            assert!(!is_rejection(reply), "{reply:?}");
        }
    }

    #[test]
    fn only_sets_replaces_and_deletes_are_unconditional() {
        let of = |head: &[u8]| {
            let write = Invalidation::of(head).filter(|write| !write.is_conditional)?;
            Some((write.key, write.stores))
        };
        let [store, delete] = [true, false].map(|stores| Some((Box::from(&b"k"[..]), stores)));
        for head in
            ["set k 0 0 1\r\n", "replace  k 0 0 1 noreply\n", "ms aw== 1 b MR\r\n", "md k I\r\n"]
        {
            assert_eq!(of(head.as_bytes()), store, "{head}");
        }
        for head in ["delete k\r\n", "delete k noreply\r\n", "md k q\r\n", "discard k"] {
            assert_eq!(of(head.as_bytes()), delete, "{head}");
        }
        let others = ["add k 0 0 1", "cas k 0 0 1 2", "incr k 1", "gat 1 ", "ms k 1 ME", "md k C7"];
        assert_eq!(others.map(|head| of(head.as_bytes())), [const { None }; 6]);

        let binary = |opcode: u8, extras: u8, cas: u8| {
            let header = [REQUEST, opcode, 0, 1, extras, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            of(&[&header[..], &[cas; 8], &vec![0; extras.into()], b"k"].concat())
        };
        assert_eq!([binary(0x11, 8, 0), binary(0x04, 0, 0)], [store, delete]);
        assert_eq!([binary(0x01, 8, 1), binary(0x02, 8, 0)], [None, None]);
    }

    #[test]
    fn commands_keep_their_content_when_their_age_changes() {
        let age = Duration::from_millis(70_000);
        let eviction = KeyEviction { age: Duration::ZERO, doubt: Doubt::Failed, key: b"a b\n" };
        let mut commands =
            [eviction.to_bytes(), group_eviction(Duration::ZERO), eviction.to_discard()];
        commands.iter_mut().for_each(|command| set_age(command, age));
        assert_eq!(KeyEviction::parse(&commands[0]), Some(KeyEviction { age, ..eviction }));
        assert_eq!(commands.each_ref().map(|it| parse_group_eviction(it)), [None, Some(age), None]);
        assert_eq!(commands[2], b"discard a b\n");
        assert_eq!(KeyEviction::parse(&commands[0][..11]), None);
    }
}
