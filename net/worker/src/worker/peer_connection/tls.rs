//! Encryption for connections to other nodes. Data is encrypted when it is sent, one send at a
//! time, so that a large record does not need twice its size in memory.

use std::mem;

use ringcache_uring::driver::Outgoing;

use crate::limits::LINK_TURN_BYTES;
use crate::tls::ChannelError;
use crate::tls::ends::EstablishedChannel;

/// The additional state of an encrypted connection.
pub(super) struct PeerTls {
    channel: Box<dyn EstablishedChannel>,
    /// Data that is only partly encrypted. Newer output follows it.
    plain: Box<Outgoing>,
}

impl PeerTls {
    pub fn new(channel: Box<dyn EstablishedChannel>) -> Self {
        Self { channel, plain: Box::default() }
    }

    /// Whether data waits to be encrypted, in addition to the output of the connection.
    pub fn has_unsent(&self) -> bool {
        self.plain.unsent_bytes() > 0
    }

    /// Decrypts received data in place and passes it to `take`.
    ///
    /// Errors: the reason why the connection must be closed, which can also come from `take`.
    pub fn decrypt(
        &mut self,
        received: &mut [u8],
        take: &mut dyn FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut taken = Ok(());
        let mut take = |plain: &[u8]| {
            if taken.is_ok() {
                taken = take(plain);
            }
        };
        self.channel.decrypt(received, &mut take).map_err(|error| error.to_string())?;
        let ended = || Err("closed by the other end".to_owned());
        taken.and_then(|()| if self.channel.has_ended() { ended() } else { Ok(()) })
    }

    /// Encrypts the next data to send: the rest of earlier output first, then `output`. Reuses the
    /// buffer `spare` if there is one.
    pub fn encrypt(
        &mut self,
        output: &mut Box<Outgoing>,
        spare: &mut Option<Box<Outgoing>>,
    ) -> Result<Option<Box<Outgoing>>, ChannelError> {
        if self.plain.unsent_bytes() == 0 {
            mem::swap(&mut self.plain, output);
        }
        if self.plain.unsent_bytes() == 0 && !self.channel.has_unsent() {
            return Ok(None);
        }
        let mut encrypted = spare.take().unwrap_or_default();
        self.channel.encrypt(&mut self.plain, LINK_TURN_BYTES, &mut encrypted.output.bytes)?;
        if self.plain.unsent_bytes() == 0 {
            // Releases pinned records as soon as they are encrypted.
            self.plain.reuse();
        }
        Ok(Some(encrypted))
    }
}

#[cfg(test)]
mod tests {
    use ringcache_uring::driver::Outgoing;
    use rustls::version;

    use super::PeerTls;
    use crate::limits::{LINK_TURN_BYTES, TLS_RECORD_BYTES, TLS_RECORD_FRAME_BYTES};
    use crate::tls::tests::ends;

    /// Goal: all data arrives in order, and each send encrypts at most one turn's worth of data.
    #[test]
    fn output_is_encrypted_in_parts() {
        let (dialled, accepted) = ends(&version::TLS13);
        let (mut sender, mut receiver) =
            (PeerTls::new(Box::new(dialled)), PeerTls::new(Box::new(accepted)));
        let (mut output, mut spare) = (Box::<Outgoing>::default(), None);
        assert!(
            sender.encrypt(&mut output, &mut spare).unwrap().is_none(),
            "there is nothing to send"
        );
        let text: Vec<u8> = (0..3 * LINK_TURN_BYTES + 5).map(|at| (at * 31 % 251) as u8).collect();
        output.output.push(&text);
        let (mut received, mut sends) = (Vec::new(), 0);
        while let Some(mut encrypted) = sender.encrypt(&mut output, &mut spare).unwrap() {
            let frames = (LINK_TURN_BYTES / TLS_RECORD_BYTES + 1) * TLS_RECORD_FRAME_BYTES;
            assert!(encrypted.unsent_bytes() <= LINK_TURN_BYTES + frames);
            let mut bytes = encrypted.output.bytes.clone();
            let mut take = |plain: &[u8]| {
                received.extend_from_slice(plain);
                Ok(())
            };
            receiver.decrypt(&mut bytes, &mut take).unwrap();
            sends += 1;
            if sends == 2 {
                output.output.push(b"and more");
            }
            encrypted.reuse();
            spare = Some(encrypted);
        }
        assert_eq!(sends, 5);
        assert!(!sender.has_unsent() && output.unsent_bytes() == 0);
        assert_eq!(received, [&text[..], b"and more"].concat());
    }
}
