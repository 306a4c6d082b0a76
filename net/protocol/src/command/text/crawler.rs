//! `lru_crawler`: dumps of all records. The crawler's other settings have no effect, because shards
//! remove expired records without a crawler.

use crate::context::{CommandContext, Flow};
use crate::dump::DumpFormat;
use crate::limits::CLASSES;
use crate::reply::{BAD_FORMAT, OK, UNKNOWN};
use crate::tuning::Tuning;
use crate::wire::line::{CommandLine, Tokens, is_noreply};
use crate::wire::number::parse_u32;

const DISABLED: &[u8] = b"CLIENT_ERROR lru crawler disabled\r\n";
const BUSY: &[u8] = b"BUSY currently processing crawler request\r\n";
const BAD_CLASS: &[u8] = b"BADCLASS invalid class id\r\n";
const NO_METADUMP: &[u8] = b"ERROR metadump not allowed\r\n";
const NO_MGDUMP: &[u8] = b"ERROR key dump not allowed\r\n";
const ALREADY_RUNNING: &[u8] = b"ERROR failed to start lru crawler thread\r\n";
const SLEEP_TOO_LONG: &[u8] = b"CLIENT_ERROR sleep must be one second or less\r\n";
const SLEEP_MICROS_MAX: u32 = 1_000_000;
/// The only size class.
const ONLY_CLASS: u32 = 1;

/// Parses and executes the command.
pub fn lru_crawler(context: &mut CommandContext<'_, '_, '_>, command: CommandLine<'_>) -> Flow {
    let mut words = Tokens::of(command.args);
    let line = match (words.next(), words.next(), words.next()) {
        (Some(b"metadump"), Some(classes), None) => {
            return dump(context, command, DumpFormat::Metadata, classes);
        }
        (Some(b"mgdump"), Some(classes), None) => {
            return dump(context, command, DumpFormat::MetaGet, classes);
        }
        (Some(b"crawl"), Some(classes), None) => crawl(context, classes),
        (Some(b"sleep"), Some(micros), None) => sleep(context, micros),
        (Some(b"tocrawl"), Some(records), None) => limit(context, records),
        (Some(b"enable"), None, None) => enable(context),
        (Some(b"disable"), None, None) => {
            tuning(context, |tuning| tuning.switch("lru_crawler", false));
            OK
        }
        _ => UNKNOWN,
    };
    context.reply_unless(is_noreply(command.args), line, command.line_bytes)
}

fn dump(
    context: &mut CommandContext<'_, '_, '_>,
    command: CommandLine<'_>,
    format: DumpFormat,
    classes: &[u8],
) -> Flow {
    if !context.may_take_over() {
        return Flow::Wait;
    }
    let forbidden = if format == DumpFormat::Metadata { NO_METADUMP } else { NO_MGDUMP };
    let refusal = match selects_only_class(classes) {
        _ if !is_enabled(context) => DISABLED,
        _ if !context.session.shared.options.dump_enabled || context.is_datagram => forbidden,
        None => BAD_CLASS,
        Some(is_selected) => match context.session.shared.crawls.begin() {
            None => BUSY,
            Some(crawl) if is_selected => {
                return context.dump(format, Some(crawl), command.line_bytes);
            }
            Some(_) => format.empty_reply(),
        },
    };
    context.reply_unless(is_noreply(command.args), refusal, command.line_bytes)
}

/// `lru_crawler crawl` only validates its arguments. memcached removes expired items on this
/// command, but the shards of this node do so continuously.
fn crawl(context: &mut CommandContext<'_, '_, '_>, classes: &[u8]) -> &'static [u8] {
    if !is_enabled(context) {
        return DISABLED;
    }
    if selects_only_class(classes).is_none() {
        return BAD_CLASS;
    }
    if context.session.shared.crawls.begin().is_some() { OK } else { BUSY }
}

fn enable(context: &mut CommandContext<'_, '_, '_>) -> &'static [u8] {
    if is_enabled(context) {
        return ALREADY_RUNNING;
    }
    tuning(context, |tuning| tuning.switch("lru_crawler", true));
    OK
}

fn sleep(context: &mut CommandContext<'_, '_, '_>, micros: &[u8]) -> &'static [u8] {
    match parse_u32(micros) {
        None => BAD_FORMAT,
        Some(micros) if micros > SLEEP_MICROS_MAX => SLEEP_TOO_LONG,
        Some(micros) => {
            tuning(context, |tuning| tuning.set("lru_crawler_sleep", micros));
            OK
        }
    }
}

fn limit(context: &mut CommandContext<'_, '_, '_>, records: &[u8]) -> &'static [u8] {
    let Some(records) = parse_u32(records) else { return BAD_FORMAT };
    tuning(context, |tuning| tuning.set("lru_crawler_tocrawl", records));
    OK
}

fn is_enabled(context: &CommandContext<'_, '_, '_>) -> bool {
    let mut is_on = false;
    tuning(context, |tuning| is_on = tuning.is_on("lru_crawler"));
    is_on
}

fn tuning(context: &CommandContext<'_, '_, '_>, access: impl FnOnce(&mut Tuning)) {
    access(&mut context.session.shared.tuning());
}

/// Whether `all`, `hash` or a list of classes selects the only size class. Returns `None` if the
/// list is invalid.
fn selects_only_class(classes: &[u8]) -> Option<bool> {
    if matches!(classes, b"all" | b"hash") {
        return Some(true);
    }
    let numbers = classes.split(|byte| *byte == b',').filter(|word| !word.is_empty());
    let numbers = numbers.map(|word| parse_u32(word).filter(|class| (1..CLASSES).contains(class)));
    numbers.collect::<Option<Vec<u32>>>().map(|classes| classes.contains(&ONLY_CLASS))
}
