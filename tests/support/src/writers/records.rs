//! Keys and values that identify their write. A value is computed from its key and its number
//! alone, so every byte of it can be checked on any node.

use std::ops::Range;

use super::ledger::{ModelState, StoredValue};
use crate::random::Random;

/// A record as a node returned it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedRecord {
    /// The value.
    pub value: Vec<u8>,
    /// Client flags.
    pub flags: u32,
    /// Expiry in Unix seconds; 0 for never.
    pub expires: u64,
}

/// The sizes of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueSizes {
    /// Up to 900 bytes, and one in 600 with 70 to 400 KB.
    Mixed,
    /// Up to 900 bytes.
    Small,
    /// 4 to 100 KB.
    Medium,
    /// Almost 1 MB.
    Large,
}

impl ValueSizes {
    /// The value with this number and one of these sizes. The number must be below 2^40.
    pub fn value(self, number: u64) -> StoredValue {
        StoredValue::Value((self as u64) << SIZES_SHIFT | number)
    }

    /// The lengths that the value with this number can have.
    fn lengths(written: u64) -> Range<u64> {
        match written >> SIZES_SHIFT {
            0 if written.is_multiple_of(LARGE_ONE_IN) => 70_000..400_000,
            0 | 1 => 0..900,
            2 => 4_000..100_000,
            _ => 900_000..1_000_000,
        }
    }
}

/// The name of key `number`.
pub fn key(number: u32) -> String {
    format!("fault-{number:05}")
}

/// Whether the key is a counter.
pub fn is_counter(number: u32) -> bool {
    number.is_multiple_of(COUNTER_ONE_IN)
}

/// Maps each `index` to the number of a different key that is not a counter.
pub fn value_key_number(index: u32) -> u32 {
    1 + index * COUNTER_ONE_IN
}

/// The value and the flags of `stored` under key `number`.
pub fn render(number: u32, stored: StoredValue) -> (Vec<u8>, u32) {
    let StoredValue::Value(written) = stored else {
        let StoredValue::Counter(count) = stored else { unreachable!("there are two variants") };
        return (count.to_string().into_bytes(), COUNT_FLAGS);
    };
    let (mut random, lengths) =
        (Random(written << 20 ^ u64::from(number)), ValueSizes::lengths(written));
    let mut value = format!("{}|{written}|", key(number)).into_bytes();
    let end = value.len() + (lengths.start + random.below(lengths.end - lengths.start)) as usize;
    while value.len() < end.min(GENERATED_BYTES) {
        // Half of the values can be compressed.
        match written % 2 {
            0 => value.extend_from_slice(&[b'a' + random.below(26) as u8; 16]),
            _ => value.extend_from_slice(&random.next().to_le_bytes()),
        }
    }
    // Generating a megabyte takes too long without optimization. The numbers between the copies
    // show if parts are exchanged.
    while value.len() < end {
        value.extend_from_slice(&random.next().to_le_bytes());
        value.extend_from_within(..GENERATED_BYTES);
    }
    value.truncate(end);
    (value, random.next() as u32)
}

/// Identifies the value that a node returned for key `number`, and checks every byte. Returns an
/// error if no client wrote this value.
pub fn identify(number: u32, observed: Option<&FetchedRecord>) -> Result<ModelState, String> {
    let Some(observed) = observed else { return Ok(ModelState::Absent) };
    let stored = if is_counter(number) {
        parse_counter(&observed.value)
    } else {
        parse_value_number(&observed.value)
    };
    let begin = &observed.value[..observed.value.len().min(40)];
    let invalid = || {
        format!(
            "{} has the value {:?}, which no client wrote",
            key(number),
            begin.escape_ascii().to_string()
        )
    };
    let stored = stored.ok_or_else(invalid)?;
    if render(number, stored) != (observed.value.clone(), observed.flags) {
        return Err(format!("{} has {stored:?} with wrong bytes or flags", key(number)));
    }
    Ok(ModelState::Present { stored, expires: observed.expires })
}

fn parse_counter(value: &[u8]) -> Option<StoredValue> {
    std::str::from_utf8(value).ok()?.trim_end().parse().ok().map(StoredValue::Counter)
}

/// Parses the number between the first two `|` of a value.
fn parse_value_number(value: &[u8]) -> Option<StoredValue> {
    let number = value.split(|byte| *byte == b'|').nth(1)?;
    std::str::from_utf8(number).ok()?.parse().ok().map(StoredValue::Value)
}

/// One in this many keys is a counter.
const COUNTER_ONE_IN: u32 = 8;
const COUNT_FLAGS: u32 = 7;
/// One in this many values is large enough to need its own run of memory and its own batch.
const LARGE_ONE_IN: u64 = 600;
/// The bits of a value's number from this one on are its [`ValueSizes`].
const SIZES_SHIFT: u32 = 40;
const GENERATED_BYTES: usize = 1_021;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_of_a_value_is_checked() {
        for (number, stored) in [
            (8, StoredValue::Counter(70)),
            (9, StoredValue::Value(1)),
            (9, StoredValue::Value(2 * LARGE_ONE_IN)),
            (9, ValueSizes::Large.value(1)),
        ] {
            let (value, flags) = render(number, stored);
            let good = FetchedRecord { value, flags, expires: 5 };
            assert_eq!(
                identify(number, Some(&good)),
                Ok(ModelState::Present { stored, expires: 5 })
            );
            let other = if is_counter(number) { number + 1 } else { number + 8 };
            assert!(identify(other, Some(&good)).is_err(), "the value of another key");
            assert!(
                identify(number, Some(&FetchedRecord { flags: flags ^ 1, ..good.clone() }))
                    .is_err()
            );
            let mut damaged = good.clone();
            *damaged.value.last_mut().unwrap() ^= 0x80;
            assert!(identify(number, Some(&damaged)).is_err());
        }
        assert_eq!(identify(9, None), Ok(ModelState::Absent));
    }
}
