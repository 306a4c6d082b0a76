//! The numbers of memcached's flags and suboptions, as people write them.
//!
//! memcached reads the leading digits of most values and ignores the rest, so command lines with
//! `-m 512MB` or `-t 4.0` are common. Here the rest must have a clear meaning, and a unit counts:
//! `-m 1g` is a gigabyte, where memcached reads one megabyte.

use super::{ConfigError, failure};

/// What a number without a suffix counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// Connections, threads or other things without a unit. `10k` could be 10,000 or 10,240.
    Things,
    Percent,
    Bytes,
    Kibibytes,
    Mebibytes,
    Microseconds,
    Seconds,
}

/// Suffixes in lower case, with their factor.
type Suffixes = &'static [(&'static [&'static str], u64)];

/// As in memcached, a megabyte has 2^20 bytes.
const SIZES: Suffixes = &[
    (&["b", "byte", "bytes"], 1),
    (&["k", "kb", "ki", "kib"], 1 << 10),
    (&["m", "mb", "mi", "mib"], 1 << 20),
    (&["g", "gb", "gi", "gib"], 1 << 30),
    (&["t", "tb", "ti", "tib"], 1 << 40),
];
const SECOND: u64 = 1_000_000;
const TIMES: Suffixes = &[
    (&["us"], 1),
    (&["ms"], 1000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND),
    (&["h", "hour", "hours"], 3600 * SECOND),
    (&["d", "day", "days"], 24 * 3600 * SECOND),
];
/// Decimal places that are read. Further ones cannot change a result by more than one unit.
const PLACES_MAX: usize = 15;

impl Unit {
    /// Converts `text` to this unit, rounding down as memcached does. Returns `None` if its meaning
    /// is not clear, or if rounding would make it 0, which turns many settings off.
    pub(super) fn parse(self, text: &str) -> Option<u64> {
        let text = without_remark(text);
        let text = text.strip_prefix('+').unwrap_or(text);
        let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.');
        let (number, suffix) = text.split_at(end.unwrap_or(text.len()));
        let (whole, places) = number.split_once('.').unwrap_or((number, ""));
        let (suffixes, own_factor) = self.scale();
        let factor = match suffix.trim_start().to_ascii_lowercase().as_str() {
            // In many countries 10.000 is ten thousand.
            "" if places.len() == 3 && whole.len() <= 3 => return None,
            "" => own_factor,
            suffix => suffixes.iter().find(|(names, _)| names.contains(&suffix))?.1,
        };
        if places.contains('.') {
            return None;
        }
        let places = &places[..places.len().min(PLACES_MAX)];
        let digits: u128 = format!("{whole}{places}").parse().ok()?;
        let divisor = 10_u128.pow(places.len() as u32) * u128::from(own_factor);
        let amount = u64::try_from(digits.checked_mul(factor.into())? / divisor).ok()?;
        (amount > 0 || digits == 0).then_some(amount)
    }

    /// The line that an error adds about a value that [`Unit::parse`] has refused.
    pub(super) fn hint(self) -> &'static str {
        match self {
            Unit::Things => "\n -- should be a whole number, without a unit or separators",
            Unit::Percent => "\n -- should be a percentage, such as 20",
            Unit::Bytes => "\n -- should be bytes, or a size such as 512k or 2m",
            Unit::Kibibytes => "\n -- should be kilobytes, or a size such as 512k or 2m",
            Unit::Mebibytes => "\n -- should be megabytes, or a size such as 512m or 2g",
            Unit::Microseconds => "\n -- should be microseconds, or a time such as 100us or 5ms",
            Unit::Seconds => "\n -- should be seconds, or a time such as 30s or 5m",
        }
    }

    /// Parses the value of `flag`, which must be at least `min` and fit into memcached's `int`.
    /// `message` is the error text.
    pub(super) fn read(
        self,
        flag: &str,
        text: &str,
        min: u32,
        message: &str,
    ) -> Result<u32, ConfigError> {
        let refuse = |hint: &str| failure(format!("{message} ({flag} {text}){hint}"));
        match self.parse(text).map(i32::try_from) {
            Some(Ok(amount)) if amount.unsigned_abs() >= min => Ok(amount.unsigned_abs()),
            Some(Ok(_)) => Err(refuse("")),
            Some(Err(_)) => Err(refuse(&format!("\n -- should be at most {}", i32::MAX))),
            None => Err(refuse(self.hint())),
        }
    }

    /// The allowed suffixes, and the factor of this unit among them.
    fn scale(self) -> (Suffixes, u64) {
        match self {
            Unit::Things => (&[], 1),
            Unit::Percent => (&[(&["%"], 1)], 1),
            Unit::Bytes => (SIZES, 1),
            Unit::Kibibytes => (SIZES, 1 << 10),
            Unit::Mebibytes => (SIZES, 1 << 20),
            Unit::Microseconds => (TIMES, 1),
            Unit::Seconds => (TIMES, SECOND),
        }
    }
}

/// Removes what a configuration file leaves after a value: a comment, which systemd does not strip
/// from `CACHESIZE=64 # MB`, and the comma or semicolon of a list.
pub(super) fn without_remark(text: &str) -> &str {
    let value = text.split_once('#').map_or(text, |(value, _)| value);
    value.trim().trim_end_matches([',', ';'])
}

#[cfg(test)]
mod tests {
    use super::Unit;

    #[test]
    fn suffixes_and_fractions_are_converted() {
        for (unit, texts, amount) in [
            (
                Unit::Mebibytes,
                &["512", "+512", "0512", "512m", "512MB", "512 Mb", "512Mi"][..],
                512,
            ),
            (Unit::Mebibytes, &["0.5g", ".5GiB", "524288k", "536870912B", "512.9", "512."], 512),
            (Unit::Mebibytes, &["512,", "512m;", " 512 # for sessions", "512\r"], 512),
            (Unit::Mebibytes, &["1t", "1024G", "1.000T"], 1 << 20),
            (Unit::Kibibytes, &["2048", "2048K", "2m"], 2048),
            (Unit::Bytes, &["1.5m", "1536KB", "1572864b"], 3 << 19),
            (Unit::Seconds, &["120", "120s", "120 SEC", "2m", "2min", "120000ms"], 120),
            (Unit::Microseconds, &["5000", "5000us", "5ms"], 5000),
            (Unit::Percent, &["20", "20%"], 20),
            (Unit::Things, &["4", "4.0", "4.5", "4.99999999999999999999999999999999999999999"], 4),
            (Unit::Things, &["0", "0.0"], 0),
        ] {
            for text in texts {
                assert_eq!(unit.parse(text), Some(amount), "{text} as {unit:?}");
            }
        }
    }

    #[test]
    fn unclear_values_are_refused() {
        let sizes = ["", ".", "m", "-1", "++1", "1,024", "1.024", "1.2.3", "1e3", "0x40", "64 128"];
        let more = ["64x", "64mm", "64s", "50%", "64m -c 10", "1k", "\u{661}", &"9".repeat(38)];
        for text in sizes.into_iter().chain(more) {
            assert_eq!(Unit::Mebibytes.parse(text), None, "{text}");
        }
        assert_eq!(Unit::Things.parse("10k"), None);
        assert_eq!(Unit::Seconds.parse("500ms"), None, "0 would mean never");
    }
}
