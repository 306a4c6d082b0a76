//! The settings that the flags of nodes declare (docs/reference/settings.md).
//!
//! A flag that all members have becomes the setting, unless a command has overruled it. A command
//! overrules the flags that the members have at that moment, for as long as any member has them.

use std::collections::{BTreeMap, BTreeSet};

use crate::fields::DECLARED_BYTES_MAX;
use crate::locks::LockPause;
use crate::settings::{self, Setting};
use crate::topology::{Member, Settings, Topology};

/// The flags of one node. Each is a word: a letter for the position in [`settings::ALL`], and the
/// value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Declarations(Vec<String>);

impl Declarations {
    /// Declares those of `settings` whose flags are given.
    pub fn of(settings: &Settings, is_given: impl Fn(&str) -> bool) -> Self {
        let given = ('a'..).zip(&settings::ALL).filter(|(_, it)| is_given(it.name));
        let mut words: Vec<_> =
            given.map(|(letter, it)| format!("{letter}{}", it.text(settings))).collect();
        words.sort_by_key(String::len);
        Self(words)
    }

    /// The text for other nodes. A list that does not fit is only compared by this node.
    pub(crate) fn shared(&self) -> String {
        let texts = (0..=self.0.len()).map(|count| self.0[..count].join(" "));
        texts.rev().find(|text| text.len() <= DECLARED_BYTES_MAX).unwrap_or_default()
    }

    pub(crate) fn flags(&self) -> impl Iterator<Item = DeclaredFlag<'_>> {
        self.0.iter().map(|word| DeclaredFlag(word))
    }
}

/// One flag with its value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeclaredFlag<'a>(&'a str);

/// Why a flag is not the setting.
pub(crate) enum FlagObstacle {
    Overruled,
    NotOnAllNodes,
    /// The end of a sentence about the change.
    NeedsCommand(String),
}

impl<'a> DeclaredFlag<'a> {
    /// `None` for a setting of a later version.
    pub fn setting(self) -> Option<(&'static Setting, &'a str)> {
        let position = self.0.bytes().next()?.checked_sub(b'a')?;
        Some((settings::ALL.get(usize::from(position))?, &self.0[1..]))
    }

    pub fn differs_from(self, settings: &Settings) -> bool {
        self.setting().is_some_and(|(setting, value)| setting.text(settings) != value)
    }

    pub fn checksum(self) -> [u8; 4] {
        crc_fast::crc32_iscsi(self.0.as_bytes()).to_le_bytes()
    }

    /// The settings of `topology` with this flag, if it counts.
    pub fn applied_to(self, topology: &Topology) -> Result<Settings, FlagObstacle> {
        let needs_command = |reason: &str| Err(FlagObstacle::NeedsCommand(reason.to_owned()));
        let (before, mut after) = (&topology.settings, topology.settings.clone());
        let Some((setting, value)) = self.setting() else { return Ok(after) };
        let agrees = |member: &Member| {
            let own = flags_of(member).find(|it| it.0.get(..1) == self.0.get(..1));
            own.map_or(member.is_witness, |own| own == self)
        };
        match topology.fields.overruled() {
            Some(sums) if sums.contains(&self.checksum()) => return Err(FlagObstacle::Overruled),
            None => return needs_command("needs all nodes on this release, and format 3"),
            Some(_) if setting.name == "warm-from" => {
                return needs_command("could fetch stale values");
            }
            Some(_) if !topology.nodes.iter().all(agrees) => {
                return Err(FlagObstacle::NotOnAllNodes);
            }
            Some(_) => {}
        }
        let valid =
            settings::set(&mut after, setting.name, value).and_then(|()| settings::check(&after));
        let disturbs_locks = LockPause::of_change(before, &after).is_some()
            || before.fields.lock_prefixes() != after.fields.lock_prefixes();
        match valid {
            Err(error) => needs_command(&format!("is refused ({error})")),
            _ if before.fields.has_locks() && disturbs_locks => {
                needs_command("would pause or end locks")
            }
            _ if after.format_needed() > topology.format => needs_command("needs a newer format"),
            Ok(()) => Ok(after),
        }
    }
}

fn flags_of(member: &Member) -> impl Iterator<Item = DeclaredFlag<'_>> {
    member.fields.declared().unwrap_or_default().split_terminator(' ').map(DeclaredFlag)
}

/// The flags of any member.
pub(crate) fn all_flags(topology: &Topology) -> BTreeSet<DeclaredFlag<'_>> {
    let kinds: BTreeMap<_, _> =
        topology.nodes.iter().map(|it| (it.fields.declared(), it)).collect();
    kinds.into_values().flat_map(flags_of).collect()
}

/// Whether a member has a flag.
pub(crate) fn declares(member: &Member, flag: DeclaredFlag<'_>) -> bool {
    flags_of(member).any(|own| own == flag)
}
