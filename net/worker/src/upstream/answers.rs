//! Combines the replies of all servers for one key.
//!
//! It is unknown which server the clients used for the key, and another one can have an outdated
//! copy. So a value counts only if every server has replied, and all that have a value agree.

use super::replies::{UpstreamReply, ValueExpiry};
use crate::limits::WARM_DEFAULT_TTL_SECONDS;

/// Capacity that the buffer for values keeps between two keys.
const VALUE_BYTES_KEPT: usize = 64 * 1024;

/// The result of the replies so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Agreement {
    /// No server has the key.
    #[default]
    Miss,
    /// All hits have these flags and [`Answers::value`]. The lifetime is the shortest one.
    Hit { flags: u32, ttl: ValueExpiry },
    /// The hits differ.
    Conflict,
    /// A server has a stale value, or has reported an error.
    Unusable,
    /// A value exceeds the size limit.
    TooLarge,
}

/// The replies for the oldest fetch.
#[derive(Default)]
pub struct Answers {
    pub agreement: Agreement,
    pub value: Vec<u8>,
}

impl Answers {
    pub fn add(&mut self, reply: UpstreamReply<'_>) {
        self.agreement = match (self.agreement, reply) {
            (Agreement::Conflict | Agreement::Unusable | Agreement::TooLarge, _)
            | (_, UpstreamReply::Miss) => return,
            (_, UpstreamReply::Unusable) => Agreement::Unusable,
            (_, UpstreamReply::TooLarge) => Agreement::TooLarge,
            (Agreement::Miss, UpstreamReply::Value { flags, ttl, value }) => {
                self.value.extend_from_slice(value);
                Agreement::Hit { flags, ttl }
            }
            (
                Agreement::Hit { flags: known, ttl: other },
                UpstreamReply::Value { flags, ttl, value },
            ) => {
                let ttl = std::cmp::min_by_key(ttl, other, |ttl| seconds(*ttl).unwrap_or(u32::MAX));
                let is_same = flags == known && value == self.value;
                if is_same { Agreement::Hit { flags, ttl } } else { Agreement::Conflict }
            }
        };
    }

    /// Prepares for the next key.
    pub fn clear(&mut self) {
        self.agreement = Agreement::Miss;
        self.value.clear();
        self.value.shrink_to(VALUE_BYTES_KEPT);
    }
}

/// How long a fetched value is kept. `None`: it does not expire.
pub fn seconds(ttl: ValueExpiry) -> Option<u32> {
    match ttl {
        ValueExpiry::Never => None,
        ValueExpiry::Seconds(seconds) => Some(seconds),
        ValueExpiry::Unknown => Some(WARM_DEFAULT_TTL_SECONDS),
    }
}

#[cfg(test)]
mod tests {
    use super::UpstreamReply::{Miss, TooLarge, Unusable, Value};
    use super::ValueExpiry::{Never, Seconds};
    use super::{Agreement, Answers};

    #[test]
    fn a_value_counts_only_if_no_server_contradicts_it() {
        let hit = |flags, ttl, value: &'static [u8]| Value { flags, ttl, value };
        let first = hit(1, Never, b"a");
        for (other, expected) in [
            (Miss, Agreement::Hit { flags: 1, ttl: Never }),
            (hit(1, Seconds(5), b"a"), Agreement::Hit { flags: 1, ttl: Seconds(5) }),
            (hit(1, Never, b"b"), Agreement::Conflict),
            (hit(2, Never, b"a"), Agreement::Conflict),
            (Unusable, Agreement::Unusable),
            (TooLarge, Agreement::TooLarge),
        ] {
            for replies in [[first, other, first], [other, first, Miss]] {
                let mut answers = Answers::default();
                replies.into_iter().for_each(|reply| answers.add(reply));
                assert_eq!(answers.agreement, expected, "{replies:?}");
            }
        }
    }
}
