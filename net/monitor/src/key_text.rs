//! Keys as text for operators. A key can have any bytes, including those that control a terminal.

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

#[cfg(test)]
mod tests {
    use super::{escape, unescape};

    #[test]
    fn every_key_survives_as_printable_text() {
        let key: Vec<u8> = (0..=255).chain(*br"\x41").collect();
        assert!(escape(&key).bytes().all(|byte| byte.is_ascii_graphic()));
        assert_eq!(unescape(&escape(&key)), key);
        assert_eq!(escape(b"user:1 \x1b"), r"user:1\x20\x1b");
        assert_eq!(unescape(r"App\é\xzz\x4"), r"App\é\xzz\x4".as_bytes());
    }
}
