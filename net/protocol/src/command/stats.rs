//! The `stats` command, for all protocols. This file handles `reset`, `detail`, `sizes` and
//! `cachedump`; the node writes all other reports.

use crate::context::SessionContext;
use crate::dump::DumpFormat;
use crate::limits::CLASSES;
use crate::observe::{Observers, PrefixDump};
use crate::options::SessionOptions;
use crate::reply::{BAD_FORMAT, FORBIDDEN, OK};
use crate::wire::number::parse_u32;

const DETAIL_FORBIDDEN: &[u8] = b"CLIENT_ERROR stats detail not allowed\r\n";
const DETAIL_USAGE: &[u8] = b"CLIENT_ERROR usage: stats detail on|off|dump\r\n";
const BAD_LINE: &[u8] = b"CLIENT_ERROR bad command line\r\n";
const CACHEDUMP_FORBIDDEN: &[u8] = b"CLIENT_ERROR stats cachedump not allowed\r\n";
/// libmemcached's dump requests one class after another until it receives this reply.
const ILLEGAL_CLASS: &[u8] = b"CLIENT_ERROR Illegal slab id\r\n";
/// The size class that all records are reported in.
const ONLY_CLASS: u32 = 1;

/// Appends the complete reply of `stats <args>` to `out`. `args` is the rest of the command line;
/// unknown words after the first are ignored. Returns false, and leaves `out` unchanged, if there
/// are no such statistics.
///
/// Costs one pass over the counters of every worker and shard, and one system call.
pub fn report(context: &SessionContext<'_>, args: &[u8], out: &mut Vec<u8>) -> bool {
    let options = &context.shared.options;
    let mut words = words(args);
    let line = match words.next().unwrap_or_default() {
        b"sizes" => b"STAT sizes_status disabled\r\nEND\r\n",
        b"reset" if !options.admin_enabled => FORBIDDEN,
        b"reset" => {
            context.node.reset_stats();
            context.shared.observers.reset_prefixes();
            b"RESET\r\n"
        }
        b"detail" if !options.dump_enabled => DETAIL_FORBIDDEN,
        b"detail" => detail(&context.shared.observers, words.next(), out),
        b"cachedump" => cachedump_refusal(options, words),
        _ => return context.node.write_stats(args, context.now, out),
    };
    out.extend_from_slice(line);
    true
}

/// The format of the dump that answers `stats <args>`, or `None` if the report needs no scan of all
/// records.
pub fn dump(options: &SessionOptions, args: &[u8]) -> Option<DumpFormat> {
    let mut words = words(args);
    match words.next() {
        Some(b"sizes") => options.track_sizes.then_some(DumpFormat::Sizes),
        Some(b"cachedump") => match parse_cachedump(options, words) {
            Ok((ONLY_CLASS, records_max)) => Some(DumpFormat::Listing { records_max }),
            _ => None,
        },
        _ => None,
    }
}

/// Whether `args`, the arguments of `stats`, requests a dump of the counts per key prefix and the
/// options allow that.
pub fn requests_prefix_dump(options: &SessionOptions, args: &[u8]) -> bool {
    let mut words = words(args);
    options.dump_enabled && words.next() == Some(b"detail") && words.next() == Some(b"dump")
}

fn words(args: &[u8]) -> impl Iterator<Item = &[u8]> {
    args.split(|byte| *byte == b' ').filter(|word| !word.is_empty())
}

/// Executes `stats detail` with this argument and returns the last part of the reply.
fn detail(observers: &Observers, argument: Option<&[u8]>, out: &mut Vec<u8>) -> &'static [u8] {
    match argument {
        Some(b"on") => observers.count_prefixes(true),
        Some(b"off") => observers.count_prefixes(false),
        Some(b"dump") => {
            let mut dump = PrefixDump::default();
            while !dump.advance(observers, out) {}
            return b"";
        }
        _ => return DETAIL_USAGE,
    }
    OK
}

/// The reply to a `stats cachedump` that needs no dump.
fn cachedump_refusal<'w>(
    options: &SessionOptions,
    words: impl Iterator<Item = &'w [u8]>,
) -> &'static [u8] {
    parse_cachedump(options, words)
        .err()
        .unwrap_or_else(|| DumpFormat::Listing { records_max: 0 }.empty_reply())
}

/// Parses the class and the maximum number of records.
fn parse_cachedump<'w>(
    options: &SessionOptions,
    mut words: impl Iterator<Item = &'w [u8]>,
) -> Result<(u32, u32), &'static [u8]> {
    if !options.dump_enabled {
        return Err(CACHEDUMP_FORBIDDEN);
    }
    let (Some(class), Some(limit)) = (words.next(), words.next()) else {
        return Err(BAD_LINE);
    };
    match (parse_u32(class), parse_u32(limit)) {
        (Some(class), Some(_)) if class >= CLASSES => Err(ILLEGAL_CLASS),
        (Some(class), Some(limit)) => Ok((class, limit)),
        _ => Err(BAD_FORMAT),
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BAD_FORMAT, BAD_LINE, CACHEDUMP_FORBIDDEN, ILLEGAL_CLASS, cachedump_refusal, dump, words,
    };
    use crate::dump::DumpFormat;
    use crate::options::SessionOptions;

    #[test]
    fn cachedump_errors_match_those_of_memcached() {
        let options = SessionOptions::default();
        let format_of = |options, text: &str| dump(options, format!("cachedump {text}").as_bytes());
        for (text, reply) in [
            ("", BAD_LINE),
            ("1", BAD_LINE),
            ("x 1", BAD_FORMAT),
            ("1 x", BAD_FORMAT),
            ("-1 0", BAD_FORMAT),
            ("63 0", b"END\r\n"),
            ("0 0", b"END\r\n"),
            ("64 0", ILLEGAL_CLASS),
            ("99 1", ILLEGAL_CLASS),
        ] {
            assert_eq!(cachedump_refusal(&options, words(text.as_bytes())), reply, "{text}");
            assert_eq!(format_of(&options, text), None, "{text}");
        }
        assert_eq!(format_of(&options, "1 7"), Some(DumpFormat::Listing { records_max: 7 }));
        let options = SessionOptions { dump_enabled: false, ..options };
        assert_eq!(cachedump_refusal(&options, words(b"1 7")), CACHEDUMP_FORBIDDEN);
        assert_eq!(format_of(&options, "1 7"), None);
    }
}
