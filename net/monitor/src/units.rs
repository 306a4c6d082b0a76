//! Formats numbers with their units for display.

/// A count or a rate, such as `12.3 k`.
pub fn count(value: f64) -> String {
    scaled(value, 1000.0, &["", " k", " M", " G"])
}

/// A count with a noun whose plural ends in s, such as `1 record` or `12.3 k records`.
pub fn counted(value: u64, noun: &str) -> String {
    format!("{} {noun}{}", count(value as f64), if value == 1 { "" } else { "s" })
}

/// A size in binary units, such as `1.5 MiB`.
pub fn bytes(value: f64) -> String {
    scaled(value, 1024.0, &[" B", " KiB", " MiB", " GiB", " TiB"])
}

/// A duration that is given in microseconds, such as `1.2 ms`.
pub fn micros(value: f64) -> String {
    scaled(value, 1000.0, &[" µs", " ms", " s"])
}

/// A ratio of 0 to 1, such as `12.5 %`.
pub fn percent(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}

/// A duration in its largest unit.
pub fn seconds(value: u64) -> String {
    match value {
        0..120 => format!("{value} s"),
        120..7200 => format!("{} min", value / 60),
        7200..172_800 => format!("{} h", value / 3600),
        _ => format!("{} days", value / 86_400),
    }
}

/// A duration of any length that is given in seconds, such as `1.2 ms` or `3 min`.
pub fn duration(value: f64) -> String {
    if value < 120.0 { micros(value * 1e6) } else { seconds(value as u64) }
}

/// A number of slots.
pub fn slots(count: u16) -> String {
    if count == 1 { "1 slot".to_owned() } else { format!("{count} slots") }
}

fn scaled(mut value: f64, factor: f64, units: &[&str]) -> String {
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < units.len() {
        value /= factor;
        unit += 1;
    }
    let decimals = usize::from(unit > 0 && value < 99.95);
    format!("{value:.decimals$}{}", units[unit])
}
