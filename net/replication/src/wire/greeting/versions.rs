//! How two programs with different versions of the protocol learn each other's version.
//!
//! Every version begins its hello with the magic and the version number, and nothing after these
//! bytes is interpreted before the version is known to match.
//!
//! - An acceptor that lacks the dialer's version answers with a greeting of its own version, with a
//!   proof of zeros, and closes. A dialer that also has this version connects again with it. The
//!   answer must never be shorter than in version 4, because the bridge waits for that many bytes.
//! - An acceptor that has several versions answers in that of the dialer.
//! - Acceptors of version 2, and the first ones of version 4, close without an answer. The dialer
//!   finds their version by a [`probe`].

use super::{GreetingError, Hello, LINK_VERSION, MAGIC, Purpose};

/// The bytes that all versions share: the magic and the version.
pub const PREFIX_BYTES: usize = MAGIC.len() + 2;
/// The released version before [`LINK_VERSION`]. Its hello has the same layout.
const SILENT_VERSION: u16 = 2;

/// The first bytes for a second connection to a node that has closed the first one without an
/// answer. Pass the beginning of its reply to [`check_prefix`], and close the connection.
pub fn probe(hello: Hello) -> Vec<u8> {
    Hello { purpose: Purpose::Link, shard: 0, ..hello }.to_bytes_of(SILENT_VERSION).to_vec()
}

/// Checks the first bytes that the other end has sent, however few they are: another program or
/// version may never send a whole hello.
///
/// Errors: [`GreetingError::Foreign`] or [`GreetingError::Version`].
pub fn check_prefix(bytes: &[u8]) -> Result<(), GreetingError> {
    let (magic, rest) = bytes.split_at(bytes.len().min(MAGIC.len()));
    if !MAGIC.starts_with(magic) {
        return Err(GreetingError::Foreign);
    }
    match rest.first_chunk().copied().map(u16::from_le_bytes) {
        None | Some(LINK_VERSION) => Ok(()),
        Some(other) => Err(GreetingError::Version(other)),
    }
}

/// The upgrade step for an operator whose other end has this version.
pub(super) fn upgrade_step(other: u16) -> &'static str {
    match other {
        LINK_VERSION.. => "upgrade this program (docs/upgrading.md)",
        _ => "upgrade the other end (docs/upgrading.md)",
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::hello;
    use super::super::{GREETING_BYTES, Greeting};
    use super::*;

    /// Goal: the handshake keeps the bytes of commit 52dbbb8b, whose code has written the file.
    #[test]
    fn handshakes_of_version_4_keep_their_bytes() {
        let mut recorded = &include_bytes!("all.handshakes4")[..];
        for secret in [None, Some(&b"secret"[..])] {
            for purpose in (0..8).map(|byte| Purpose::of(byte).expect("it is released")) {
                let (own, other) = (Hello { purpose, ..hello(5, 1) }, hello(6, 0));
                let mut ends = [Greeting::dial(own, secret), Greeting::accept(other, secret)];
                for (sender, result) in [(0, None), (1, Some(other)), (0, Some(own))] {
                    let sent = ends[sender].take_unsent();
                    assert_eq!(recorded.split_off(..sent.len()), Some(&sent[..]), "{purpose:?}");
                    assert_eq!(ends[1 - sender].handle_bytes(&sent), Ok(result));
                }
            }
        }
        assert!(recorded.is_empty());
    }

    #[test]
    fn a_dialer_of_another_version_learns_this_one() {
        // The hello of a later version may have any length.
        let hellos = [(2, probe(hello(1, 0))), (5, b"RINGLINK\x05\0".to_vec())];
        for (version, bytes) in hellos {
            let mut acceptor = Greeting::accept(hello(2, 0), Some(b"secret"));
            assert_eq!(acceptor.handle_bytes(&bytes), Err(GreetingError::Version(version)));
            let answer = acceptor.take_unsent();
            assert_eq!((answer.len(), &answer[..10]), (GREETING_BYTES, &b"RINGLINK\x04\0"[..]));
            assert!(answer.ends_with(&[0; 32]), "a proof was given away");

            let error = Greeting::dial(hello(1, 0), None).handle_bytes(&bytes).unwrap_err();
            let step = if version < 4 { "upgrade the other end" } else { "upgrade this program" };
            for part in [&format!("version {version}"), "version 4", step] {
                assert!(error.to_string().contains(part), "{error}");
            }
        }
    }
}
