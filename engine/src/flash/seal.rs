//! The seal in front of each record on flash: the CRC32C of its segment's salt, its address and its
//! header.
//!
//! The record's own checksum omits the expiry. It would also accept an old record after a write was
//! lost, or a record that a client has forged inside a value.

use crate::checksum::crc32c;
use crate::record::{Draft, HEADER_BYTES, RecordView, TOKEN_LATE, length_in_header};

pub(super) const SEAL_BYTES: usize = 4;
/// The bytes that [`sealed_length`] needs.
pub(super) const SEALED_HEADER_BYTES: usize = SEAL_BYTES + HEADER_BYTES;

fn seal(salt: u32, address: u32, header: &[u8]) -> [u8; SEAL_BYTES] {
    let mut input = [0; 8 + HEADER_BYTES];
    input[..4].copy_from_slice(&salt.to_le_bytes());
    input[4..8].copy_from_slice(&address.to_le_bytes());
    input[8..].copy_from_slice(header);
    crc32c(&input).to_le_bytes()
}

/// Writes a record with its seal and its exported access word, and zeros after it.
pub(super) fn write_sealed(
    (view, access): (RecordView<'_>, u32),
    salt: u32,
    address: u32,
    out: &mut [u8],
) {
    let draft = Draft { access, token: view.token() & !TOKEN_LATE, ..view.exact_draft() };
    let (front, rest) = out.split_at_mut(SEAL_BYTES);
    let (record, padding) = rest.split_at_mut(draft.shape().total());
    draft.fill(record);
    padding.fill(0);
    front.copy_from_slice(&seal(salt, address, &record[..HEADER_BYTES]));
}

/// The length of the record after the seal at the start of `bytes`, if that seal is valid.
pub(super) fn sealed_length(bytes: &[u8], salt: u32, address: u32) -> Option<usize> {
    let (found, header) = bytes.get(..SEALED_HEADER_BYTES)?.split_at(SEAL_BYTES);
    (found == seal(salt, address, header)).then(|| length_in_header(header)).flatten()
}
