//! Keys and prefixes in arguments and in the output.

use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::sync::LazyLock;

use clap::builder::{OsStringValueParser, TypedValueParser};
use ringcache_monitor::key_text::{escape, printable, readable, unescape};

/// Parses a key or a prefix. Bytes that are not UTF-8 become `\xNN`, which nodes unescape.
pub fn parser() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().map(|argument| {
        let chunks = argument.as_bytes().utf8_chunks();
        chunks.map(|chunk| chunk.valid().to_owned() + &escape(chunk.invalid())).collect()
    })
}

/// The same key without escapes, if that is possible. Older nodes do not unescape the key of
/// `cluster explain`.
pub fn without_escapes(key: &str) -> String {
    let plain = String::from_utf8(unescape(key)).ok();
    plain.filter(|plain| unescape(plain) == plain.as_bytes()).unwrap_or_else(|| key.to_owned())
}

/// An escaped key for the standard output: text on a terminal, and otherwise as the node sent it.
pub fn shown(escaped: &str) -> String {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());
    if *IS_TERMINAL { readable(escaped) } else { printable(escaped) }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn every_form_of_a_key_names_the_same_bytes() {
        let command = clap::Command::new("ringctl");
        for (argument, key, sent) in [
            ("é:1".as_bytes(), "é:1".as_bytes(), "é:1"),
            (br"\xc3\xa9\x20", "é ".as_bytes(), "é "),
            (b"\xc3\xa9\xff", b"\xc3\xa9\xff", r"é\xff"),
            (br"\x5cx41", br"\x41", r"\x5cx41"),
        ] {
            let parsed = parser().parse_ref(&command, None, OsStr::from_bytes(argument));
            let parsed = parsed.expect("any bytes are a key");
            assert_eq!((&*unescape(&parsed), &*without_escapes(&parsed)), (key, sent));
        }
    }
}
