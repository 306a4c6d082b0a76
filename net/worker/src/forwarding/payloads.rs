//! The payloads of checks, of positions and of a proxy's requests. Numbers are little-endian, and
//! their lengths are in bytes.
//!
//! ```text
//! check       [version, 8][checksum, 4][key]
//! its answer  [version, 8][checksum, 4][flags, 4][CAS, 8][ttl, 4][lasts, 4][CRC, 4][value]
//! positions   [flushed version, 8][position of each shard, 8]...
//! routes      [newest format, 2][cluster, 8][reads from copies, 8][reads from other zones, 8]
//!             [a node at which commands fail, 8]
//! ```
//!
//! The answer to a check has no CRC and no value if the check has named the record, and it is empty
//! if there is nothing to copy. The answer to a request for routes is the topology, in a format up
//! to the requested one, or empty if the header has its epoch. Longer requests for routes are
//! valid, so that later versions can add to them.

use bytes::{Buf, TryGetError};
use ringcache_cluster::reads::RecordId;
use ringcache_cluster::{ClusterId, NodeId};
use ringcache_engine::checksum::crc32c;

use super::frame::InvalidFrame;

const ID_BYTES: usize = 12;
/// The answer to a check, up to the CRC of its value.
const HEAD_BYTES: usize = 32;

impl From<TryGetError> for InvalidFrame {
    fn from(_: TryGetError) -> Self {
        Self
    }
}

/// The start of a check. The key follows.
pub fn encode_id(id: RecordId) -> [u8; ID_BYTES] {
    let mut bytes = [0; ID_BYTES];
    bytes[..8].copy_from_slice(&id.version.to_le_bytes());
    bytes[8..].copy_from_slice(&id.checksum.to_le_bytes());
    bytes
}

/// Returns the record that a check or its answer names, and the rest of the payload.
pub fn parse_id(mut payload: &[u8]) -> Result<(RecordId, &[u8]), InvalidFrame> {
    let version = payload.try_get_u64_le()?;
    Ok((RecordId { version, checksum: payload.try_get_u32_le()? }, payload))
}

/// The answer to a check that has found a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckedRecord<'v> {
    /// Identifies the record.
    pub id: RecordId,
    /// The flags of the client.
    pub flags: u32,
    /// The CAS unique, as clients see it.
    pub cas: u64,
    /// Seconds until it expires. `None`: never.
    pub ttl: Option<u32>,
    /// Seconds for which it will neither expire nor be flushed.
    pub lasts: u32,
    /// `None` if the check has named this record.
    pub value: Option<&'v [u8]>,
}

impl<'v> CheckedRecord<'v> {
    /// The length of the payload.
    pub fn bytes(&self) -> usize {
        HEAD_BYTES + self.value.map_or(0, |value| size_of::<u32>() + value.len())
    }

    /// Appends the payload, except for the value.
    pub fn push_head(&self, output: &mut Vec<u8>) {
        output.extend_from_slice(&encode_id(self.id));
        output.extend_from_slice(&self.flags.to_le_bytes());
        output.extend_from_slice(&self.cas.to_le_bytes());
        let numbers = [Some(self.ttl.unwrap_or(0)), Some(self.lasts), self.value.map(crc32c)];
        numbers.iter().flatten().for_each(|it| output.extend_from_slice(&it.to_le_bytes()));
    }

    /// Reads a payload. `None`: there is nothing to copy, or the value is damaged. Later checks
    /// would keep confirming such a value.
    pub fn parse(payload: &'v [u8]) -> Result<Option<Self>, InvalidFrame> {
        if payload.is_empty() {
            return Ok(None);
        }
        let (id, mut rest) = parse_id(payload)?;
        let flags = rest.try_get_u32_le()?;
        let cas = rest.try_get_u64_le()?;
        let ttl = Some(rest.try_get_u32_le()?).filter(|ttl| *ttl > 0);
        let lasts = rest.try_get_u32_le()?;
        let checksum = (!rest.is_empty()).then(|| rest.try_get_u32_le()).transpose()?;
        let is_intact = checksum.is_none_or(|checksum| checksum == crc32c(rest));
        Ok(is_intact.then_some(Self { id, flags, cas, ttl, lasts, value: checksum.map(|_| rest) }))
    }
}

/// Reads the answer to a request for positions.
pub fn parse_positions(payload: &[u8]) -> Result<Vec<u64>, InvalidFrame> {
    match payload.as_chunks() {
        (numbers @ [_, _, ..], []) => Ok(numbers.iter().copied().map(u64::from_le_bytes).collect()),
        _ => Err(InvalidFrame),
    }
}

/// A proxy's request for the topology. Its header has the epoch that the proxy knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoutesQuery {
    /// The newest cluster format that the proxy reads.
    pub format: u16,
    /// The cluster of that epoch.
    pub cluster: ClusterId,
    /// The proxy's reads from copies since its last request to any node.
    pub copy_reads: u64,
    /// The same for its reads from other zones.
    pub other_zone_reads: u64,
    /// A node at which its commands have failed in that time, or zero. Release 0.4.0 omits this.
    pub failed_at: NodeId,
}

impl RoutesQuery {
    /// Encodes the payload.
    pub fn to_bytes(self) -> Vec<u8> {
        let numbers = [self.cluster.0, self.copy_reads, self.other_zone_reads, self.failed_at.0];
        [&self.format.to_le_bytes(), numbers.map(u64::to_le_bytes).as_flattened()].concat()
    }

    /// Reads a payload.
    pub fn parse(mut payload: &[u8]) -> Result<Self, InvalidFrame> {
        let format = payload.try_get_u16_le()?;
        let mut number = || payload.try_get_u64_le();
        let (cluster, copy_reads, other_zone_reads) = (ClusterId(number()?), number()?, number()?);
        Ok(Self {
            format,
            cluster,
            copy_reads,
            other_zone_reads,
            failed_at: NodeId(number().unwrap_or(0)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goal: these bytes never change, because nodes and proxies of other versions read them.
    #[test]
    fn payloads_have_their_released_bytes() {
        let id = RecordId { version: 1, checksum: 2 };
        let same = CheckedRecord { id, flags: 3, cas: 4, ttl: Some(5), lasts: 6, value: None };
        let words = |words: &[u32]| Vec::from_iter(words.iter().flat_map(|it| it.to_le_bytes()));
        let head = words(&[1, 0, 2, 3, 4, 0, 5, 6]);
        for (value, rest) in [(None, &b""[..]), (Some(&b"a"[..]), b"\x30\x43\xd0\xc1a")] {
            let (record, mut payload) = (CheckedRecord { value, ..same }, Vec::new());
            record.push_head(&mut payload);
            payload.extend(value.unwrap_or_default());
            assert_eq!((&payload, record.bytes()), (&[&head, rest].concat(), payload.len()));
            assert_eq!(CheckedRecord::parse(&payload), Ok(Some(record)));
        }
        let cluster = ClusterId(7);
        let query = RoutesQuery {
            format: 4,
            cluster,
            copy_reads: 8,
            other_zone_reads: 9,
            failed_at: NodeId(5),
        };
        let released = RoutesQuery { failed_at: NodeId(0), ..query };
        assert_eq!(RoutesQuery::parse(&query.to_bytes()[..26]), Ok(released));
        assert_eq!(query.to_bytes(), [vec![4, 0], words(&[7, 0, 8, 0, 9, 0, 5, 0])].concat());
        assert_eq!(RoutesQuery::parse(&[query.to_bytes(), vec![1]].concat()), Ok(query));
        assert_eq!(parse_positions(&words(&[1, 0, 2, 0])), Ok(vec![1, 2]));
    }

    #[test]
    fn a_damaged_value_is_not_copied_and_a_short_payload_is_refused() {
        let payload = [&[0; HEAD_BYTES][..], b"\x30\x43\xd0\xc1b"].concat();
        assert_eq!(CheckedRecord::parse(&payload), Ok(None));
        for length in (1..HEAD_BYTES + 4).filter(|length| *length != HEAD_BYTES) {
            assert_eq!(CheckedRecord::parse(&payload[..length]), Err(InvalidFrame));
        }
        assert_eq!(parse_positions(&payload[..8]), Err(InvalidFrame));
    }
}
