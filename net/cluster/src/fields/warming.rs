//! The optional fields for warming from other servers.
//!
//! | tag | in | value |
//! |---|---|---|
//! | 33 | settings | `warm-from`: addresses with commas between them, as text |
//! | 34 | heartbeats | the number of slots that the sender may warm, in 16 bits |
//! | 35 | heartbeats | a checksum of the servers that answer all workers of the sender |
//! | 36 | heartbeats | three numbers of 64 bits for each hand-over of slots without writes |
//! | 54 | introductions | empty: an earlier process of the sender has used `--warm-from` |

use crate::format::{HeartbeatFields, SettingFields};
use crate::ids::Address;

const WARM_FROM: u16 = 33;
const WARMABLE_SLOTS: u16 = 34;
const ANSWERING_SERVERS: u16 = 35;
const UNWRITTEN_HANDOVERS: u16 = 36;
const HAS_WARMED: u16 = 54;

fn list_checksum(servers: &[Address]) -> [u8; 4] {
    crc_fast::crc32_iscsi(servers.join(",").as_bytes()).to_le_bytes()
}

impl SettingFields {
    /// The servers from which these settings read missing keys. Empty: warming is off.
    pub fn warm_from(&self) -> Vec<Address> {
        let text = self.get(WARM_FROM).and_then(|text| std::str::from_utf8(text).ok());
        text.into_iter().flat_map(|text| text.split(',')).map(Address::from).collect()
    }

    pub(crate) fn set_warm_from(&mut self, servers: &[Address]) {
        let text = servers.join(",");
        self.set(WARM_FROM, Some(text.as_bytes()).filter(|text| !text.is_empty()));
    }
}

impl HeartbeatFields {
    pub(crate) fn has_warmed(&self) -> bool {
        self.get(HAS_WARMED).is_some()
    }

    pub(crate) fn set_has_warmed(&mut self, has_warmed: bool) {
        self.set(HAS_WARMED, has_warmed.then_some(&[][..]));
    }

    pub(crate) fn warmable_slots(&self) -> u16 {
        let bytes = self.get(WARMABLE_SLOTS).and_then(|bytes| bytes.try_into().ok());
        bytes.map_or(0, u16::from_le_bytes)
    }

    pub(crate) fn set_warmable_slots(&mut self, count: u16) {
        self.set(WARMABLE_SLOTS, (count > 0).then_some(&count.to_le_bytes()[..]));
    }

    /// Whether exactly these servers answer the sender of a heartbeat.
    pub(crate) fn is_answered_by(&self, servers: &[Address]) -> bool {
        self.get(ANSWERING_SERVERS) == Some(&list_checksum(servers)[..])
    }

    pub(crate) fn set_answering(&mut self, servers: &[Address]) {
        let sum = list_checksum(servers);
        self.set(ANSWERING_SERVERS, (!servers.is_empty()).then_some(&sum[..]));
    }

    pub(crate) fn names_unwritten(&self, token: [u64; 3]) -> bool {
        let (tokens, _) = self.get(UNWRITTEN_HANDOVERS).unwrap_or_default().as_chunks::<24>();
        tokens.iter().any(|named| named[..] == *token.map(u64::to_le_bytes).as_flattened())
    }

    pub(crate) fn set_unwritten(&mut self, tokens: impl Iterator<Item = [u64; 3]>) {
        let bytes: Vec<u8> = tokens.flatten().flat_map(u64::to_le_bytes).collect();
        self.set(UNWRITTEN_HANDOVERS, Some(&bytes[..]).filter(|bytes| !bytes.is_empty()));
    }
}
