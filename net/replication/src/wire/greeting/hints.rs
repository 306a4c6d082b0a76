//! Tells the acceptor which secrets the dialer has, because the acceptor gives its proof first.
//!
//! Each of two hints replaces 4 bytes at the end of the nonce by an HMAC of the bytes before them.
//! Nodes that know no hints accept any nonce, and get a proof with the older secret.

use ring::hmac;

use super::Hello;

const HINTS_AT: usize = 24;

impl Hello {
    fn hint(&self, secret: &[u8]) -> [u8; 4] {
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, secret),
            &[b"hint", &self.nonce[..HINTS_AT]].concat(),
        );
        *tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
    }

    pub(super) fn with_hints(self, secrets: &[Vec<u8>]) -> Self {
        let mut nonce = self.nonce;
        for (place, secret) in nonce[HINTS_AT..].as_chunks_mut().0.iter_mut().zip(secrets) {
            *place = self.hint(secret);
        }
        Self { nonce, ..self }
    }

    pub(super) fn hints_at(&self, secret: &[u8]) -> bool {
        self.nonce[HINTS_AT..].as_chunks().0.contains(&self.hint(secret))
    }
}
