//! The text in files of secrets, passwords, users and keys, as editors and shells save it: with
//! byte order marks, in UTF-16, with CRLF, comments or stray blanks. Nodes, `ringctl` and the
//! bridge all read such files.
//!
//! A shared secret is the exception. It is the bytes of its file without the white space around
//! them, because nodes of every release must derive the same proof and the same hash seed from the
//! same file. [`secret_warning`] names the parts of it that a person would not expect.

use std::borrow::Cow;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// A no-break space comes with text that was copied from a web page.
const INVISIBLE: [&[u8]; 5] = [b" ", b"\t", b"\r", BYTE_ORDER_MARK, "\u{a0}".as_bytes()];

/// Converts a file in UTF-16 or UTF-32 to UTF-8, including its byte order mark. Returns any other
/// file unchanged.
pub fn to_utf8(file: &[u8]) -> Cow<'_, [u8]> {
    let decoded = match file {
        [0xff, 0xfe, 0, 0, ..] => from_utf32(file, u32::from_le_bytes),
        [0, 0, 0xfe, 0xff, ..] => from_utf32(file, u32::from_be_bytes),
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => from_utf16(file, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => from_utf16(file, u16::from_be_bytes),
        _ => None,
    };
    decoded.map_or(Cow::Borrowed(file), |text| Cow::Owned(text.into_bytes()))
}

/// Ignores an odd byte at the end: a newline that another tool has appended, or half of one.
fn from_utf16(file: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let units = file.as_chunks().0.iter().copied().map(unit);
    char::decode_utf16(units).map(Result::ok).collect()
}

fn from_utf32(file: &[u8], unit: fn([u8; 4]) -> u32) -> Option<String> {
    file.as_chunks().0.iter().copied().map(unit).map(char::from_u32).collect()
}

/// Splits text at `\n` or `\r\n`, or at `\r` if it has no `\n`.
pub fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    text.split(move |byte| *byte == end).map(|line| line.strip_suffix(b"\r").unwrap_or(line))
}

/// Removes blanks and byte order marks from both ends. Joined files have marks on later lines too.
pub fn trim(mut text: &[u8]) -> &[u8] {
    while let Some(rest) =
        INVISIBLE.iter().find_map(|part| text.strip_prefix(*part).or(text.strip_suffix(*part)))
    {
        text = rest;
    }
    text
}

/// Whether a line starts with `#`.
pub fn is_comment(line: &[u8]) -> bool {
    trim(line).starts_with(b"#")
}

/// Returns a file in UTF-8 with trimmed lines, as parsers of PEM need it.
pub fn plain_text(file: &[u8]) -> Vec<u8> {
    lines(&to_utf8(file)).map(trim).collect::<Vec<_>>().join(&b'\n')
}

/// Returns the password that a person sees in a file: its only line, or else the only one that is
/// not a comment. Returns `None` if there is no such line, or if the file is not text.
pub fn visible_password(file: &[u8]) -> Option<Vec<u8>> {
    let text = to_utf8(file);
    // By chance, a short part of random bytes could look like the only line.
    str::from_utf8(&text).ok()?;
    let mut lines: Vec<&[u8]> = lines(&text).map(trim).filter(|line| !line.is_empty()).collect();
    if lines.len() > 1 {
        lines.retain(|line| !is_comment(line));
    }
    (lines.len() == 1).then(|| lines[0].to_vec())
}

/// Returns a warning if a shared secret has parts that a copy of its visible text would lack.
pub fn secret_warning(secret: &[u8]) -> Option<String> {
    let text = to_utf8(secret);
    str::from_utf8(&text).ok()?;
    let cause = if *text != *secret {
        "is in UTF-16 or UTF-32, whose zero bytes and byte order mark count"
    } else if text.starts_with(BYTE_ORDER_MARK) {
        "starts with a byte order mark, which counts"
    } else if lines(&text).count() > 1 && lines(&text).any(is_comment) {
        "has a comment line, which counts"
    } else if text.contains(&b'\r') {
        "has several lines with carriage returns, which count"
    } else if lines(&text).any(|line| line.is_empty() || trim(line) != line) {
        "has empty lines or invisible characters, which count"
    } else {
        return None;
    };
    Some(format!(
        "the file {cause} as part of the secret: it matches only exact copies of this file, not \
         the same text in another one"
    ))
}

#[cfg(test)]
mod tests {
    use super::{plain_text, secret_warning, visible_password};

    /// `text` in UTF-8, and with a byte order mark in every encoding, and in UTF-16 without one.
    fn encodings(text: &str) -> [Vec<u8>; 8] {
        let marked = format!("\u{feff}{text}");
        [
            text.into(),
            marked.as_str().into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            marked.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ]
    }

    #[test]
    fn a_password_is_found_however_it_was_saved() {
        for (text, password) in [
            ("pa ß€", Some("pa ß€")),
            ("\r\n  pass \t\r\n\r\n", Some("pass")),
            ("# for Prometheus\rpass\u{a0}\r#old\r", Some("pass")),
            ("#pass\n", Some("#pass")),
            ("# one\n# two\n", None),
            ("one\ntwo\n", None),
            ("\r\n", None),
        ] {
            for file in encodings(text) {
                assert_eq!(visible_password(&file), password.map(Vec::from), "{file:?}");
            }
        }
        assert_eq!(visible_password(b"a\n#\x9c\xf1\x07"), None, "random bytes");
    }

    #[test]
    fn joined_files_lose_all_their_marks() {
        for file in encodings("--a-- \r\n\u{feff}--b--\r\n") {
            assert_eq!(plain_text(&file), b"--a--\n--b--\n");
        }
    }

    #[test]
    fn only_unexpected_parts_of_a_secret_are_reported() {
        for secret in [&b"c2VjcmV0"[..], b"#secret", b"two\nlines", b"\x9c\r\n#\xf1"] {
            assert_eq!(secret_warning(secret), None, "{secret:?}");
        }
        let cause = |secret: &[u8]| secret_warning(secret).unwrap_or_default();
        for file in &encodings("secret\r\n")[1..] {
            assert!(cause(file.trim_ascii()).contains("byte order mark"), "{file:?}");
        }
        assert!(cause(b"# ours\nsecret").contains("comment"));
        assert!(cause(b"two\r\nlines").contains("carriage returns"));
        assert!(cause("secret\u{a0}".as_bytes()).contains("invisible"));
    }
}
