//! Keys as text for operators. A key can have any bytes, including those that control a terminal.

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Returns a key as printable ASCII. Spaces, backslashes and all other bytes become `\xNN`.
pub fn escape(key: &[u8]) -> String {
    let mut text = String::with_capacity(key.len());
    for &byte in key {
        if byte.is_ascii_graphic() && byte != b'\\' {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// The inverse of [`escape`]. Everything except `\xNN` is taken literally.
pub fn unescape(text: &str) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (mut key, mut rest) = (Vec::new(), text.as_bytes());
    while let [first, others @ ..] = rest {
        if let [b'\\', b'x', high, low, others @ ..] = rest
            && let Some((high, low)) = digit(high).zip(digit(low))
        {
            key.push((high * 16 + low) as u8);
            rest = others;
        } else {
            key.push(*first);
            rest = others;
        }
    }
    key
}

/// Turns an [escaped](escape) key into text for a terminal. Valid UTF-8 is shown as text. Spaces,
/// backslashes, invalid bytes and characters that are invisible or control the terminal remain
/// `\xNN`, so [`unescape`] returns the same key for the result. Any input is safe.
pub fn readable(escaped: &str) -> String {
    let mut text = String::with_capacity(escaped.len());
    for chunk in unescape(escaped).utf8_chunks() {
        push_visible(chunk.valid(), &[' ', '\\'], &mut text);
        text += &escape(chunk.invalid());
    }
    text
}

/// Makes one line of text that is not a key safe for a terminal: a path, an address or a message.
/// Characters that are invisible or control the terminal become `\xNN`, including line breaks.
pub fn printable(line: &str) -> String {
    let mut text = String::with_capacity(line.len());
    push_visible(line, &[], &mut text);
    text
}

fn push_visible(source: &str, reserved: &[char], text: &mut String) {
    let mut has_base = false;
    for character in source.chars() {
        has_base = !reserved.contains(&character) && is_visible(character, has_base);
        match has_base {
            true => text.push(character),
            false => *text += &escape(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
}

/// Whether a terminal shows the character. A combining mark needs a base character before it.
fn is_visible(character: char, has_base: bool) -> bool {
    match character {
        ' '..='~' => true,
        // Unicode counts these as letters, marks or symbols, but they have no glyph: fillers,
        // variation selectors and the blank Braille pattern.
        '\u{34f}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{2800}' => false,
        '\u{180b}'..='\u{180f}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{ffa0}' => false,
        '\u{e0100}'..='\u{e01ef}' => false,
        _ => match character.general_category_group() {
            // `Other` has the control, format, private and unassigned characters.
            GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator => false,
            GeneralCategoryGroup::Mark => has_base,
            _ => true,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::{escape, printable, readable, unescape};

    #[test]
    fn valid_text_is_readable() {
        for key in ["user:1", "größe:é", "用户:7", "हिन्दी", "e\u{301}", "🙂", "<a>'\""]
        {
            assert_eq!(readable(&escape(key.as_bytes())), key);
        }
        assert_eq!(readable(r"\xc3\xa9\x20\x5cx41\xff\xc3"), r"é\x20\x5cx41\xff\xc3");
        assert_eq!(readable("\u{301}a"), r"\xcc\x81a");
        assert_eq!(printable("/a b\\é\n\x1b[2J"), r"/a b\é\x0a\x1b[2J");
    }

    #[test]
    fn controls_and_invisible_characters_stay_escaped() {
        let hidden = "\0\t\n\x1b\x7f\u{80}\u{9b}\u{a0}\u{ad}\u{61c}\u{200b}\u{200d}\u{200f}\
            \u{2028}\u{202e}\u{2060}\u{2066}\u{3164}\u{fe0f}\u{feff}\u{e0041}";
        for text in hidden.chars().map(|character| format!("a{character}")) {
            let escaped = escape(text.as_bytes());
            for shown in [readable(&escaped), readable(&text), printable(&text)] {
                assert_eq!(shown, escaped);
            }
        }
    }

    #[test]
    fn readable_text_names_the_same_key() {
        for pair in (0..=u16::MAX).map(u16::to_be_bytes) {
            let key = [&b"\\x4"[..], &pair, b"\x80\xe2", &pair].concat();
            assert_eq!(unescape(&readable(&escape(&key))), key);
        }
    }

    #[test]
    fn every_key_survives_as_printable_text() {
        let key: Vec<u8> = (0..=255).chain(*br"\x41").collect();
        assert!(escape(&key).bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(unescape(&escape(&key)), key);
        assert_eq!(escape(b"user:1 \x1b"), r"user:1\x20\x1b");
        assert_eq!(unescape(r"App\é\xzz\x4"), r"App\é\xzz\x4".as_bytes());
    }
}
