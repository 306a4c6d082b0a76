//! The optional fields about full caches.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 55 | heartbeats | [`TierReport`], two words of 8 bytes |
//! | 56 | settings | empty: the latest command that moves slots had no `--evict` |
//! | 57 | heartbeats | the sender's [`FollowerReport`]s, four words each |
//! | 58 | heartbeats | the last two fields of [`TierReport`], a word each |

use crate::format::{HeartbeatFields, SettingFields};
use crate::ids::NodeId;

const TIERS: u16 = 55;
const FORBIDS_EVICTIONS: u16 = 56;
const FOLLOWERS: u16 = 57;
const COMPRESSION: u16 = 58;
const FOLLOWERS_MAX: usize = 4;
const GAIN_PERMILLE_MAX: u64 = 100_000;

/// How far flash and compression count as room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierReport {
    /// The part of the node's capacity that is flash.
    pub flash_bytes: u64,
    /// The thousandths of its records' bytes that are too short for flash.
    pub short_permille: u64,
    /// Whether the node has `--compress`.
    pub compresses: bool,
    /// The thousandths by which its records would be longer if they were plain.
    pub gain_permille: u64,
    /// That gain once the node is full.
    pub reachable_permille: u64,
    /// Whether it has lately evicted records because its compression was behind.
    pub is_overrun: bool,
}

impl TierReport {
    /// Takes over a new measurement only if it differs clearly, because a change can move slots.
    pub fn note_short(&mut self, permille: u64) {
        if permille.abs_diff(self.short_permille) > 2 + self.short_permille / 5 {
            self.short_permille = permille;
        }
    }

    /// Like [`TierReport::note_short`], for the present and the reachable gain of compression.
    pub fn note_gains(&mut self, permille: [u64; 2]) {
        for (own, new) in
            [&mut self.gain_permille, &mut self.reachable_permille].into_iter().zip(permille)
        {
            if new.abs_diff(*own) > (1000 + *own) / 16 {
                *own = new;
            }
        }
    }
}

/// A replica, or the target of a move, that would not have all that the sender has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FollowerReport {
    /// It would keep about this percentage of the hits.
    Cold(u64),
    /// It runs a release that evicts without knowing the reads.
    EvictsAlone,
    /// Its copy cannot end.
    Slow {
        /// The sender's writes in bytes per second.
        writes: u64,
        /// What the link carries.
        link: u64,
    },
}

impl HeartbeatFields {
    pub(super) fn rows<const N: usize>(&self, tag: u16) -> impl Iterator<Item = [u64; N]> {
        let (words, _) = self.get(tag).unwrap_or_default().as_chunks::<8>();
        words.as_chunks::<N>().0.iter().map(|row| row.map(u64::from_le_bytes))
    }

    pub(super) fn set_rows<const N: usize>(
        &mut self,
        tag: u16,
        rows: impl Iterator<Item = [u64; N]>,
    ) {
        let bytes: Vec<u8> = rows.flatten().flat_map(u64::to_le_bytes).collect();
        self.set(tag, Some(&bytes[..]).filter(|bytes| bytes.iter().any(|byte| *byte != 0)));
    }

    pub(crate) fn tiers(&self) -> TierReport {
        let [flash_bytes, short_permille] = self.rows(TIERS).next().unwrap_or_default();
        let [compresses, gain] = self.rows(COMPRESSION).next().unwrap_or_default();
        let [is_overrun, reachable] = self.rows(COMPRESSION).nth(1).unwrap_or_default();
        TierReport {
            flash_bytes,
            short_permille: short_permille.min(1000),
            compresses: compresses != 0,
            gain_permille: gain.min(GAIN_PERMILLE_MAX),
            reachable_permille: reachable.max(gain).min(GAIN_PERMILLE_MAX),
            is_overrun: is_overrun != 0,
        }
    }

    pub(crate) fn set_tiers(&mut self, tiers: TierReport) {
        self.set_rows(TIERS, [[tiers.flash_bytes, tiers.short_permille]].into_iter());
        let rows = [
            [tiers.compresses.into(), tiers.gain_permille],
            [tiers.is_overrun.into(), tiers.reachable_permille],
        ];
        self.set_rows(COMPRESSION, rows.into_iter());
    }

    pub(crate) fn followers(&self) -> impl Iterator<Item = (NodeId, FollowerReport)> {
        self.rows(FOLLOWERS).filter_map(|row| match row {
            [node, 0, percent, _] => Some((NodeId(node), FollowerReport::Cold(percent))),
            [node, 1, ..] => Some((NodeId(node), FollowerReport::EvictsAlone)),
            [node, 2, writes, link] => Some((NodeId(node), FollowerReport::Slow { writes, link })),
            _ => None,
        })
    }

    pub(crate) fn set_followers(&mut self, followers: &[(NodeId, FollowerReport)]) {
        let rows = followers.iter().take(FOLLOWERS_MAX).map(|(node, report)| match *report {
            FollowerReport::Cold(percent) => [node.0, 0, percent, 0],
            FollowerReport::EvictsAlone => [node.0, 1, 0, 0],
            FollowerReport::Slow { writes, link } => [node.0, 2, writes, link],
        });
        self.set_rows(FOLLOWERS, rows);
    }
}

impl SettingFields {
    pub(crate) fn forbids_evictions(&self) -> bool {
        self.get(FORBIDS_EVICTIONS).is_some()
    }

    pub(crate) fn set_forbids_evictions(&mut self, forbids: bool) {
        self.set(FORBIDS_EVICTIONS, forbids.then_some(&[]));
    }
}
