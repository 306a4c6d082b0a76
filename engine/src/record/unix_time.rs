//! Converts expiry times to Unix times for files, which must stay valid on any node and after
//! restarts.

use crate::record::{Draft, ExpiryChange, RecordKind, parse_without_checksum};
use crate::time::{Expiry, Now, Seconds, WALL_SECONDS_MIN};

const EXPIRY: std::ops::Range<usize> = super::EXPIRY_AT as usize..super::EXPIRY_AT as usize + 4;

/// Converts the expiry times of consecutive whole records to Unix times. `flush` is the time of a
/// pending delayed flush; no value expires later. The conversion stops at the first invalid record;
/// the caller must verify the records when it writes them to a file. Cost: one header read per
/// record.
pub fn records_to_unix_time(records: &mut [u8], flush: Option<Expiry>, now: Now) {
    let mut at = 0;
    while at < records.len() {
        let Ok(received) = parse_without_checksum(&records[at..]) else { return };
        let (kind, total) = (received.draft.kind, received.total);
        if kind == RecordKind::Touch {
            touch_to_unix_time(&mut records[at..at + total], now);
        } else {
            head_to_unix_time(
                &mut records[at..at + total],
                flush.filter(|_| kind == RecordKind::Value),
                now,
            );
        }
        at += total;
    }
}

/// Like [`records_to_unix_time`], for the head of one large record: its bytes before the value.
pub fn head_to_unix_time(head: &mut [u8], flush: Option<Expiry>, now: Now) {
    let bits = u32::from_le_bytes(head[EXPIRY].try_into().expect("four bytes"));
    let expiry = unix(Expiry::from_bits(bits), now);
    let capped = match flush.map(|flush| unix(flush, now)) {
        Some(flush) if expiry == Expiry::NEVER || flush.to_bits() < expiry.to_bits() => flush,
        _ => expiry,
    };
    head[EXPIRY].copy_from_slice(&capped.to_bits().to_le_bytes());
}

/// Rewrites the record, because its checksum covers the expiry times in the value of a touch.
fn touch_to_unix_time(record: &mut [u8], now: Now) {
    let before = record.to_vec();
    let draft = parse_without_checksum(&before).expect("the caller parsed this record").draft;
    let Some(change) = ExpiryChange::of(draft.value[0]) else { return };
    let converted = ExpiryChange {
        before: unix(change.before, now),
        expiry: unix(change.expiry, now),
        ..change
    }
    .to_bytes();
    Draft { value: [&converted, &[]], expiry: unix(draft.expiry, now), crc: None, ..draft }
        .fill(record);
}

fn unix(expiry: Expiry, now: Now) -> Expiry {
    match expiry {
        Expiry::NEVER | Expiry::PAST => expiry,
        _ => Expiry::at(Seconds(expiry.unix_seconds(now).max(WALL_SECONDS_MIN))),
    }
}
