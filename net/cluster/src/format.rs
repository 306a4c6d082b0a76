//! The formats of topologies and messages (section 15 of docs/internals/cluster.md).
//!
//! A node reads a range of formats, and writes the one that its topology names.
//!
//! | format | contents |
//! |---|---|
//! | 2 | counts and group ids of 8 bits; a topology has at most 64 KiB |
//! | 3 | counts and group ids of 16 bits; at most 1 MiB; [`OptionalFields`] |
//! | 4 | the bytes of format 3; checks of copies, replica reads, proxies and sites; 1,024 nodes |
//! | 5 | format 4 with slots from the clients' hash. No cluster rises to it |

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

/// The format of the first release with clusters.
pub(crate) const FIRST: u16 = 2;
/// The first format with counts of 16 bits and with [`OptionalFields`].
pub const WIDE: u16 = 3;
/// The first format whose nodes answer checks and proxies, and know sites.
pub const READS: u16 = 4;
/// The first format with more than 64 nodes, and with queries, surveys and changes of a topology.
pub const LARGE: u16 = 4;
/// The format of clusters that were formed with `--client-hashing`.
pub(crate) const HASHING: u16 = 5;

/// Consecutive formats, including both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatRange {
    /// The format in which a new cluster is formed.
    pub oldest: u16,
    /// The highest format to which a cluster may rise.
    pub newest: u16,
}

impl FormatRange {
    /// The formats that `ringcached` reads and writes. A format belongs here once its bytes are
    /// final, because from then on other versions rely on them.
    pub const RELEASED: Self = Self { oldest: FIRST, newest: READS };
    /// All formats that this crate can encode. Proxies read them, and nodes with
    /// `--client-hashing`.
    pub const KNOWN: Self = Self { oldest: FIRST, newest: HASHING };

    /// Errors: `format` is outside of this range.
    pub fn check(self, format: u16) -> Result<u16, FormatMismatch> {
        let is_readable = (self.oldest..=self.newest).contains(&format);
        is_readable.then_some(format).ok_or(FormatMismatch { found: format, readable: self })
    }
}

impl fmt::Display for FormatRange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { oldest, newest } if oldest == newest => write!(out, "format {oldest}"),
            Self { oldest, newest } => write!(out, "formats {oldest} to {newest}"),
        }
    }
}

/// Data in a format that its reader does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatMismatch {
    /// The format of the data.
    pub found: u16,
    /// The formats of the reader.
    pub readable: FormatRange,
}

impl FormatMismatch {
    /// Names both formats and the upgrade step. `reader` is, for example, "this node".
    pub fn explain(&self, reader: &str) -> String {
        let Self { found, readable } = *self;
        let step = match found > readable.newest {
            true if found == HASHING => format!(
                "upgrade {reader} if it lacks the flag --client-hashing, and start it with the \
                 --client-hashing and --client-servers of the cluster"
            ),
            true => format!("upgrade {reader} to a version that reads format {found}"),
            false => format!(
                "first upgrade all nodes to a version that reads formats {found} to {}",
                readable.oldest
            ),
        };
        format!("format {found}, but {reader} reads only {readable}: {step} (docs/upgrading.md)")
    }
}

/// Tagged values at the end of a structure. A node keeps the values whose tags it does not know,
/// so a later version can add one that older nodes may ignore without a new format.
///
/// `Owner` names the structure, so that each has only the methods for its own tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OptionalFields<Owner = ()>(Option<Arc<BTreeMap<u16, Vec<u8>>>>, PhantomData<Owner>);

/// The fields of a member.
pub type MemberFields = OptionalFields<OfMember>;
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfMember;

/// The fields of a heartbeat or an introduction.
pub type HeartbeatFields = OptionalFields<OfHeartbeat>;
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfHeartbeat;

/// The fields of the settings.
pub type SettingFields = OptionalFields<OfSetting>;
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfSetting;

/// The fields of the topology itself.
pub type TopologyFields = OptionalFields<OfTopology>;
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfTopology;

/// An owner with the profile of a node.
pub trait DescribesNode {}
impl DescribesNode for OfMember {}
impl DescribesNode for OfHeartbeat {}

impl<Owner> OptionalFields<Owner> {
    /// Bytes of all fields of one structure. Each has 4 in addition to its value.
    pub const BYTES_MAX: usize = u16::MAX as usize;

    /// Adds or replaces a field. Returns `None` if the fields would exceed [`Self::BYTES_MAX`].
    pub fn with(mut self, tag: u16, value: &[u8]) -> Option<Self> {
        self.set(tag, Some(value));
        (self.bytes() <= Self::BYTES_MAX).then_some(self)
    }

    /// The tags, in ascending order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &[u8])> {
        self.0.iter().flat_map(|all| all.iter()).map(|(tag, value)| (*tag, value.as_slice()))
    }

    /// The oldest format that can hold these fields.
    pub fn format_needed(&self) -> u16 {
        if self.0.is_none() { FIRST } else { WIDE }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.iter().map(|(_, value)| 4 + value.len()).sum()
    }

    /// Wraps decoded fields, whose size the encoding limits.
    pub(crate) fn from_decoded(fields: BTreeMap<u16, Vec<u8>>) -> Self {
        Self((!fields.is_empty()).then(|| Arc::new(fields)), PhantomData)
    }

    pub(crate) fn get(&self, tag: u16) -> Option<&[u8]> {
        self.0.as_ref()?.get(&tag).map(Vec::as_slice)
    }

    /// The same bytes for another structure.
    #[cfg(test)]
    pub(crate) fn cast<Other>(&self) -> OptionalFields<Other> {
        OptionalFields(self.0.clone(), PhantomData)
    }

    /// Sets or removes a field that is known to be short.
    pub(crate) fn set(&mut self, tag: u16, value: Option<&[u8]>) {
        if self.get(tag) != value {
            let mut all = self.0.take().map(Arc::unwrap_or_clone).unwrap_or_default();
            match value {
                Some(value) => all.insert(tag, value.to_vec()),
                None => all.remove(&tag),
            };
            *self = Self::from_decoded(all);
        }
    }
}
