//! The file of `--replication-secret`: one secret, or a list for its replacement
//! (docs/security.md).
//!
//! Any file is a valid single secret, so a list has a first line that marks it. Its last line has a
//! checksum, which reveals a file that is half written.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

use crate::credential_text::{is_comment, lines, plain_text, secret_warning};

/// Length of the longest secret.
pub const SECRET_BYTES_MAX: usize = 4096;
/// Length of the longest file.
pub const FILE_BYTES_MAX: u64 = 4 * SECRET_BYTES_MAX as u64;
const HEADER: &str = "[[ ringcache secrets 1 ]]";

/// The contents of the file. The default means no file.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secrets {
    /// At most two, the older one first.
    keys: Vec<Vec<u8>>,
    /// The seed that came from the first secret of the cluster. `None` for a single secret.
    seed: Option<u128>,
    is_for_proxies: bool,
}

fn derive(secret: &[u8], purpose: &str) -> u128 {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose.as_bytes());
    u128::from_le_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
}

impl Secrets {
    /// Errors: the file is empty or too long, or is a list that is incomplete.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        let text = plain_text(file);
        let rows: Vec<_> = lines(&text).filter(|it| !it.is_empty() && !is_comment(it)).collect();
        if rows.first() == Some(&HEADER.as_bytes())
            || !file.is_empty() && HEADER.as_bytes().starts_with(file)
        {
            let error = "the list of secrets is incomplete or was edited: copy it again";
            return Self::parse_list(&rows).ok_or(error.to_owned());
        }
        match file.trim_ascii() {
            secret if (1..=SECRET_BYTES_MAX).contains(&secret.len()) => {
                Ok(Self { keys: vec![secret.to_vec()], ..Self::default() })
            }
            _ => Err(format!("a secret has 1 to {SECRET_BYTES_MAX} bytes")),
        }
    }

    fn parse_list(rows: &[&[u8]]) -> Option<Self> {
        let mut list = Self::default();
        for row in rows {
            match str::from_utf8(row).ok()?.split_once(' ')? {
                ("seed", digits) => list.seed = Some(u128::from_str_radix(digits, 16).ok()?),
                ("for", role) => list.is_for_proxies = role == "proxies",
                ("secret", text) => list.keys.push(text.into()),
                ("secret-base64", text) => list.keys.push(STANDARD.decode(text).ok()?),
                _ => {}
            }
        }
        let is_whole = list.to_text().lines().map(str::as_bytes).eq(rows.iter().copied());
        (is_whole && (1..=2).contains(&list.keys.len())).then_some(list)
    }

    /// The file with this list.
    pub fn to_text(&self) -> String {
        let role = if self.is_for_proxies { "proxies" } else { "nodes" };
        let mut text = format!("{HEADER}\nfor {role}\nseed {:032x}\n", self.seed());
        for key in &self.keys {
            text += &match key.iter().all(u8::is_ascii_graphic) {
                true => format!("secret {}\n", String::from_utf8_lossy(key)),
                false => format!("secret-base64 {}\n", STANDARD.encode(key)),
            };
        }
        format!("{text}end {:08x}\n", derive(text.as_bytes(), "checksum") as u32)
    }

    /// The secrets, the older one first.
    pub fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }

    /// Names for the secrets, which are too short to reveal them. They are the same for proxies.
    pub fn fingerprints(&self) -> Vec<String> {
        let name = |key: &Vec<u8>| format!("{:04x}", derive(key, "fingerprint") as u16);
        self.for_proxies().keys.iter().map(name).collect()
    }

    /// The hash seed of a cluster. The slot of a key depends on it, so a node needs it before it
    /// can ask any other one, and it outlasts the secret from which it came.
    pub fn seed(&self) -> u128 {
        let first = self.keys.first().map_or(&[][..], Vec::as_slice);
        self.seed.unwrap_or_else(|| derive(first, "ringcache: the hash seed of a cluster"))
    }

    /// Whether the file only allows the commands of clients.
    pub fn is_for_proxies(&self) -> bool {
        self.is_for_proxies
    }

    /// See [`secret_warning`].
    pub fn warning(&self) -> Option<String> {
        secret_warning(self.keys.first().filter(|_| self.seed.is_none())?)
    }

    /// The same cluster's list with other secrets.
    #[must_use]
    pub fn with_keys(&self, keys: Vec<Vec<u8>>) -> Self {
        Self { keys, seed: Some(self.seed()), ..*self }
    }

    /// The list for proxies. Nodes derive it too, but it does not reveal their secrets.
    #[must_use]
    pub fn for_proxies(&self) -> Self {
        let of = |key: &Vec<u8>| format!("{:032x}", derive(key, "ringcache: a proxy")).into();
        match self.is_for_proxies {
            true => self.clone(),
            false => {
                Self { is_for_proxies: true, ..self.with_keys(self.keys.iter().map(of).collect()) }
            }
        }
    }

    /// Takes over the new contents of the file.
    ///
    /// Errors: they are not valid, or were not made from the present ones. Nothing changes then.
    pub fn replace(&mut self, file: &[u8]) -> Result<(), String> {
        let new = Self::parse(file)?;
        if new.seed() != self.seed() {
            return Err("it does not continue the present secret: use `ringctl secret add`".into());
        }
        *self = new;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_the_seed_and_no_part_of_it_is_accepted() {
        let first = Secrets::parse(b"two\r\nlines \xff\n").expect("any bytes are a secret");
        let both = first.with_keys(vec![first.keys[0].clone(), b"new".into()]);
        let text = both.to_text();
        for length in 0..text.len() - 1 {
            assert!(Secrets::parse(&text.as_bytes()[..length]).is_err(), "{length}");
        }
        let saved = format!("\u{feff}# cache\r\n{}\r\n", text.replace('\n', " \r\n"));
        let mut read = first.clone();
        assert!(read.replace(b"another").is_err());
        assert_eq!(read.replace(saved.as_bytes()), Ok(()));
        assert!(read == both && read.for_proxies().seed() == first.seed());
    }
}
