//! Tests a channel against rustls' own client, with the bytes between them split and damaged.

use std::io::{Read, Write};
use std::sync::Arc;

use ringcache_protocol::wire::tls::FirstBytes;
use ringcache_uring::driver::Outgoing;
use rustls::client::{Resumption, UnbufferedClientConnection};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, SupportedProtocolVersion, version,
};

use super::ends::EstablishedChannel;
use super::handshake::{Handshake, HandshakeError};
use super::{Channel, ChannelError, crypto_provider};
use crate::limits::{HANDSHAKE_BYTES_MAX, TLS_RECORD_BYTES, TLS_RECORD_FRAME_BYTES};

const VERSIONS: [&SupportedProtocolVersion; 2] = [&version::TLS12, &version::TLS13];

/// Both ends of a connection. The tests pass the bytes between them.
struct Ends {
    client: ClientConnection,
    server: Channel,
}

/// Returns the configurations of a client and of a server whose certificate the client trusts.
fn configs(version: &'static SupportedProtocolVersion) -> (Arc<ClientConfig>, Arc<ServerConfig>) {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate: CertificateDer<'static> = generated.cert.der().clone();
    let key = PrivateKeyDer::try_from(generated.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(crypto_provider());
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key)
        .unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate).unwrap();
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.resumption = Resumption::disabled();
    (Arc::new(client), Arc::new(server))
}

/// Returns the channels of both ends after their handshake.
pub(crate) fn ends(
    version: &'static SupportedProtocolVersion,
) -> (Channel<UnbufferedClientConnection>, Channel) {
    let (client_config, server_config) = configs(version);
    let mut dialler = Handshake::dial(client_config, "localhost".try_into().unwrap()).unwrap();
    let mut acceptor = Handshake::accept(server_config).unwrap();
    while !dialler.is_done() || !acceptor.is_done() {
        acceptor.handle_bytes(&mut dialler.take_unsent()).unwrap();
        dialler.handle_bytes(&mut acceptor.take_unsent()).unwrap();
    }
    (dialler.finish().0, acceptor.finish().0)
}

fn client(config: &Arc<ClientConfig>) -> ClientConnection {
    ClientConnection::new(Arc::clone(config), "localhost".try_into().unwrap()).unwrap()
}

/// Performs a handshake. The client's bytes arrive in pieces of `piece` bytes, and it sends `first`
/// as early as possible.
fn handshake_in_pieces(
    version: &'static SupportedProtocolVersion,
    piece: usize,
    first: &[u8],
) -> (Ends, Vec<u8>) {
    let (client_config, server_config) = configs(version);
    let mut client = client(&client_config);
    let mut server = Handshake::accept(server_config).unwrap();
    client.writer().write_all(first).unwrap();
    while client.is_handshaking() || !server.is_done() {
        for bytes in sent(&mut client).chunks_mut(piece) {
            server.handle_bytes(bytes).unwrap();
        }
        receive(&mut client, &server.take_unsent());
    }
    let (server, early) = server.finish();
    (Ends { client, server }, early)
}

/// Returns the bytes that the client has to send.
fn sent(client: &mut ClientConnection) -> Vec<u8> {
    let mut bytes = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut bytes).unwrap();
    }
    bytes
}

/// Passes bytes to the client and returns the decrypted data.
fn receive(client: &mut ClientConnection, mut bytes: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while !bytes.is_empty() {
        client.read_tls(&mut bytes).unwrap();
        client.process_new_packets().unwrap();
        // Returns an error after the available data, because the connection is still open.
        let _ = client.reader().read_to_end(&mut plain);
    }
    plain
}

fn records(client: &mut ClientConnection, plain: &[u8]) -> Vec<u8> {
    client.writer().write_all(plain).unwrap();
    sent(client)
}

/// Passes bytes to the server in pieces and returns the decrypted data.
fn decrypt_in_pieces(
    server: &mut Channel,
    bytes: &mut [u8],
    piece: usize,
) -> Result<Vec<u8>, ChannelError> {
    let mut plain = Vec::new();
    for bytes in bytes.chunks_mut(piece) {
        server.handle_bytes(bytes, |part| plain.extend_from_slice(part))?;
    }
    Ok(plain)
}

fn reply(text: &[u8]) -> Outgoing {
    let mut outgoing = Outgoing::default();
    outgoing.output.push(text);
    outgoing
}

#[test]
fn a_handshake_in_pieces_of_any_size() {
    for version in VERSIONS {
        for piece in [1, 2, 3, 5, 7, 100, 517, usize::MAX] {
            let (mut ends, early) = handshake_in_pieces(version, piece, b"");
            assert_eq!(early, b"");
            let mut records = records(&mut ends.client, b"mn\r\n");
            assert_eq!(
                decrypt_in_pieces(&mut ends.server, &mut records, piece).unwrap(),
                b"mn\r\n"
            );
            assert!(ends.server.is_new_session());
        }
    }
}

#[test]
fn data_sent_with_the_last_handshake_message_is_kept() {
    for version in VERSIONS {
        for piece in [1, 16, usize::MAX] {
            let (mut ends, mut plain) = handshake_in_pieces(version, piece, b"version\r\n");
            plain.extend(
                decrypt_in_pieces(&mut ends.server, &mut sent(&mut ends.client), piece).unwrap(),
            );
            assert_eq!(plain, b"version\r\n", "{version:?} {piece}");
        }
    }
}

/// Goal: requests do not depend on where the stream of records is split, and no bytes remain
/// buffered after it.
#[test]
fn pipelines_work_with_every_fragmentation() {
    for version in VERSIONS {
        let (mut ends, _) = handshake_in_pieces(version, usize::MAX, b"");
        let texts: [&[u8]; 3] = [b"get a\r\n", b"", b"set b 0 0 3\r\nxyz\r\nget b\r\n"];
        let all = texts.concat();
        let length = texts.iter().map(|text| records(&mut ends.client, text).len()).sum::<usize>();
        let (mut ends, _) = handshake_in_pieces(version, usize::MAX, b"");
        for cut in 0..=length {
            let mut bytes: Vec<u8> =
                texts.iter().flat_map(|text| records(&mut ends.client, text)).collect();
            assert_eq!(bytes.len(), length);
            let (front, back) = bytes.split_at_mut(cut);
            let mut plain = decrypt_in_pieces(&mut ends.server, front, usize::MAX).unwrap();
            plain.extend(decrypt_in_pieces(&mut ends.server, back, usize::MAX).unwrap());
            assert_eq!(plain, all, "cut at {cut}");
            assert_eq!((ends.server.incomplete.capacity(), ends.server.has_unsent()), (0, false));
        }
    }
}

#[test]
fn replies_of_any_size_are_encrypted_in_parts() {
    for version in VERSIONS {
        let (mut ends, _) = handshake_in_pieces(version, usize::MAX, b"");
        for size in [1, 100, TLS_RECORD_BYTES - 1, TLS_RECORD_BYTES, TLS_RECORD_BYTES + 1, 300_000]
        {
            let text: Vec<u8> = (0..size).map(|at| (at * 31 % 251) as u8).collect();
            let mut outgoing = reply(&text);
            let mut got = Vec::new();
            while outgoing.unsent_bytes() > 0 {
                let mut bytes = Vec::new();
                let encrypted = ends.server.encrypt(&mut outgoing, 40_000, &mut bytes).unwrap();
                assert_eq!(encrypted, (size - got.len()).min(40_000));
                let records = encrypted.div_ceil(TLS_RECORD_BYTES);
                assert!(
                    bytes.len() <= encrypted + records * TLS_RECORD_FRAME_BYTES,
                    "one record for each 16 KiB"
                );
                got.extend(receive(&mut ends.client, &bytes));
            }
            assert_eq!(got, text);
        }
    }
}

#[test]
fn a_changed_byte_ends_the_connection_with_an_alert() {
    for version in VERSIONS {
        let (mut ends, _) = handshake_in_pieces(version, usize::MAX, b"");
        let mut bytes = records(&mut ends.client, b"delete everything\r\n");
        bytes[20] ^= 1;
        let mut plain = Vec::new();
        let result = ends.server.handle_bytes(&mut bytes, |part| plain.extend_from_slice(part));
        assert!(
            matches!(result, Err(ChannelError::Protocol(rustls::Error::DecryptError))),
            "{result:?}"
        );
        assert_eq!(plain, b"");
        let alert = ends.server.take_unsent();
        ends.client.read_tls(&mut &alert[..]).unwrap();
        let error = ends.client.process_new_packets().unwrap_err();
        assert!(matches!(error, rustls::Error::AlertReceived(_)), "{error}");
        assert!(ends.server.encrypt(&mut reply(b"END\r\n"), 100, &mut Vec::new()).is_err());
    }
}

#[test]
fn both_ends_send_close_notify() {
    for version in VERSIONS {
        let (mut ends, _) = handshake_in_pieces(version, usize::MAX, b"");
        ends.client.writer().write_all(b"mn\r\n").unwrap();
        ends.client.send_close_notify();
        let plain =
            decrypt_in_pieces(&mut ends.server, &mut sent(&mut ends.client), usize::MAX).unwrap();
        assert!(ends.server.has_ended());
        assert_eq!(plain, b"mn\r\n");
        let mut bytes = Vec::new();
        ends.server.encrypt(&mut reply(b"MN\r\n"), 100, &mut bytes).unwrap();
        ends.server.send_close_notify(&mut bytes).unwrap();
        let mut rest = &bytes[..];
        let mut received = Vec::new();
        while !rest.is_empty() {
            ends.client.read_tls(&mut rest).unwrap();
            ends.client.process_new_packets().unwrap();
        }
        ends.client.reader().read_to_end(&mut received).expect("a close_notify is not an error");
        assert_eq!(received, b"MN\r\n");
    }
}

/// With TLS 1.3, a peer can request new keys at any time; the reply to that is sent before the next
/// record.
#[test]
fn keys_can_be_updated_during_a_connection() {
    let (mut ends, _) = handshake_in_pieces(&version::TLS13, usize::MAX, b"");
    for round in 0..3 {
        ends.client.refresh_traffic_keys().unwrap();
        let mut bytes = records(&mut ends.client, b"mn\r\n");
        let half = if round == 1 { 11 } else { usize::MAX };
        assert_eq!(decrypt_in_pieces(&mut ends.server, &mut bytes, half).unwrap(), b"mn\r\n");
        let mut bytes = Vec::new();
        ends.server.encrypt(&mut reply(b"MN\r\n"), 100, &mut bytes).unwrap();
        assert_eq!(receive(&mut ends.client, &bytes), b"MN\r\n");
    }
}

#[test]
fn other_protocols_are_refused() {
    let (client_config, server_config) = configs(&version::TLS13);
    for text in [&b"get a\r\n"[..], b"\x80\x0a", b"GET / HTTP/1.1\r\n"] {
        let mut handshake = Handshake::accept(Arc::clone(&server_config)).unwrap();
        assert!(!handshake.has_begun());
        let failure = handshake.handle_bytes(&mut text.to_vec()).unwrap_err();
        assert!(matches!(failure, HandshakeError::NotTls), "{failure}");
        assert_eq!(handshake.take_unsent(), b"", "no reply to other protocols");
    }
    let mut handshake = Handshake::accept(Arc::clone(&server_config)).unwrap();
    let mut hello = sent(&mut client(&client_config));
    hello.truncate(hello.len() - 1);
    handshake.handle_bytes(&mut hello).unwrap();
    let failure = handshake.handle_bytes(&mut vec![0; HANDSHAKE_BYTES_MAX]).unwrap_err();
    assert!(matches!(failure, HandshakeError::TooLong), "{failure}");
}

/// Goal: a TLS handshake on a port without encryption is recognized however it is split, and no
/// request is mistaken for one.
#[test]
fn the_first_bytes_of_tls_are_recognized() {
    let (client_config, _) = configs(&version::TLS13);
    let hello = sent(&mut client(&client_config));
    assert_eq!(FirstBytes::of(&hello[..1]), FirstBytes::Incomplete);
    assert_eq!(FirstBytes::of(&hello[..2]), FirstBytes::Incomplete);
    assert_eq!(FirstBytes::of(&hello[..3]), FirstBytes::Tls);
    assert_eq!(FirstBytes::of(&hello), FirstBytes::Tls);
    for request in [&b"get a\r\n"[..], b"\x80", b"\x16\r\n", b"\x16\x03\r\n"] {
        assert_eq!(FirstBytes::of(request), FirstBytes::Other, "{}", request.escape_ascii());
    }
}

#[test]
fn incompatible_versions_fail_with_an_alert() {
    let (_, server_config) = configs(&version::TLS13);
    let (client_config, _) = configs(&version::TLS12);
    let mut handshake = Handshake::accept(server_config).unwrap();
    let failure = handshake.handle_bytes(&mut sent(&mut client(&client_config))).unwrap_err();
    assert!(matches!(failure, HandshakeError::Broken(_)), "{failure}");
    assert_eq!(handshake.take_unsent()[0], 0x15, "an alert");
}

/// Goal: both ends of a connection behave the same. Method: connects our own client and server,
/// with the bytes split at any size.
#[test]
fn data_passes_in_both_directions() {
    for version in VERSIONS {
        for piece in [1, 7, 1000, usize::MAX] {
            let (mut dialled, mut accepted) = ends(version);
            let text: Vec<u8> = (0..40_000).map(|at| (at * 31 % 251) as u8).collect();
            let transfer = |from: &mut dyn EstablishedChannel, to: &mut dyn EstablishedChannel| {
                let (mut bytes, mut received) = (Vec::new(), Vec::new());
                from.encrypt(&mut reply(&text), usize::MAX, &mut bytes).unwrap();
                for part in bytes.chunks_mut(piece) {
                    to.decrypt(part, &mut |plain| received.extend_from_slice(plain)).unwrap();
                }
                assert!(received == text, "{piece}");
            };
            transfer(&mut dialled, &mut accepted);
            transfer(&mut accepted, &mut dialled);
            let mut last = Vec::new();
            accepted.send_close_notify(&mut last).unwrap();
            dialled.decrypt(&mut last, &mut |_| {}).unwrap();
            assert!(dialled.has_ended());
        }
    }
}

#[test]
fn the_dialer_refuses_a_certificate_for_another_name() {
    let (client_config, server_config) = configs(&version::TLS13);
    let mut dialler = Handshake::dial(client_config, "elsewhere".try_into().unwrap()).unwrap();
    let mut acceptor = Handshake::accept(server_config).unwrap();
    acceptor.handle_bytes(&mut dialler.take_unsent()).unwrap();
    let failure = dialler.handle_bytes(&mut acceptor.take_unsent()).unwrap_err();
    assert!(failure.to_string().contains("not valid for name"), "{failure}");
    assert!(acceptor.handle_bytes(&mut dialler.take_unsent()).is_err(), "it receives an alert");
}
