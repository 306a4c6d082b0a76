//! Arbitrary bytes to a new TLS channel, and to an established one between valid records that are
//! split, corrupted or duplicated: no panic, at most one buffered record, the same plaintext
//! however it is split, and none after corrupted data.

#![no_main]

use std::io::{Read, Write};
use std::sync::{Arc, LazyLock};

use libfuzzer_sys::fuzz_target;
use ringcache_worker::tls::Channel;
use ringcache_worker::tls::handshake::Handshake;
use ringcache_uring::driver::Outgoing;
use rustls::client::Resumption;
use ringcache_worker::tls::crypto_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, SupportedProtocolVersion, version,
};

type Configs = (Arc<ClientConfig>, Arc<ServerConfig>);

static TLS12: LazyLock<Configs> = LazyLock::new(|| configs(&version::TLS12));
static TLS13: LazyLock<Configs> = LazyLock::new(|| configs(&version::TLS13));

fuzz_target!(|data: &[u8]| {
    let Some((&how, rest)) = data.split_first() else { return };
    let configs = if how & 1 == 0 { &*TLS12 } else { &*TLS13 };
    if how & 2 == 0 {
        fuzz_handshake(configs, usize::from(how >> 2), rest);
    } else {
        fuzz_connection(configs, rest);
    }
});

/// Sends the first `kept * 8` bytes of a ClientHello, and then `rest`.
fn fuzz_handshake((client, server): &Configs, kept: usize, rest: &[u8]) {
    let mut client = new_client(client);
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes).expect("writing to a Vec can't fail");
    bytes.truncate(kept * 8);
    bytes.extend_from_slice(rest);
    let mut handshake =
        Handshake::accept(Arc::clone(server)).expect("the configuration is complete");
    let piece = rest.first().map_or(1, |piece| 1 + usize::from(*piece));
    for part in bytes.chunks_mut(piece) {
        if handshake.handle_bytes(part).is_err() {
            break;
        }
        handshake.take_unsent();
    }
}

/// Executes a script on an established connection. Each step has two bytes: the action and an
/// amount.
fn fuzz_connection((client, server): &Configs, script: &[u8]) {
    let mut client = new_client(client);
    let mut channel = establish(&mut client, server);
    let (mut written, mut received) = (Vec::new(), Vec::new());
    let mut is_damaged = false;
    for step in script.chunks_exact(2) {
        let (what, amount) = (step[0] & 7, usize::from(step[1]));
        match what {
            // In steps 3 and 4, the last bytes are corrupted or truncated. Step 5 inserts bytes
            // that the client has not sent.
            0..=4 => {
                let text: Vec<u8> = (0..amount * 97 % 20_000).map(|at| (at % 251) as u8).collect();
                client.writer().write_all(&text).expect("the client accepts plaintext");
                written.extend_from_slice(&text);
                let mut bytes = sent(&mut client);
                match what {
                    0..=2 => {}
                    _ if bytes.is_empty() => {}
                    3 => {
                        let at = amount % bytes.len();
                        bytes[at] ^= 1 << (amount % 8);
                        is_damaged = true;
                    }
                    _ => {
                        bytes.truncate(amount % bytes.len());
                        is_damaged = true;
                    }
                }
                let piece = [usize::MAX, 1, 3, 16 * 1024, 1000][usize::from(what)];
                if !feed(&mut channel, &mut bytes, piece, &mut received) {
                    assert!(is_damaged, "a valid client is refused");
                    break;
                }
            }
            5 => {
                let mut bytes = vec![step[1]; amount + 1];
                is_damaged = true;
                if !feed(&mut channel, &mut bytes, 7, &mut received) {
                    break;
                }
            }
            6 => {
                // TLS 1.2 does not support this.
                let _ = client.refresh_traffic_keys();
            }
            _ => answer(&mut channel, &mut client, amount * 89, is_damaged),
        }
        if !is_damaged {
            assert_eq!(written.len(), received.len(), "all complete records are received");
        }
    }
    // A changed byte in an unused part of a header has no effect, and then everything is received.
    assert!(written.starts_with(&received), "no plaintext is received that was not sent");
    let _ = channel.send_close_notify(&mut Vec::new());
}

/// Passes bytes to the channel in pieces. Returns false if the channel fails.
fn feed(channel: &mut Channel, bytes: &mut [u8], piece: usize, received: &mut Vec<u8>) -> bool {
    bytes.chunks_mut(piece).all(|part| {
        let result = channel.handle_bytes(part, |plain| received.extend_from_slice(plain));
        assert!(
            channel.incomplete_bytes() <= 64 * 1024,
            "only one record or handshake message is buffered"
        );
        result.is_ok()
    })
}

fn answer(channel: &mut Channel, client: &mut ClientConnection, bytes: usize, is_damaged: bool) {
    let mut outgoing = Outgoing::default();
    outgoing.output.bytes.resize(bytes, b'x');
    while outgoing.unsent_bytes() > 0 {
        let mut records = Vec::new();
        if channel.encrypt(&mut outgoing, 16 * 1024, &mut records).is_err() {
            assert!(is_damaged, "a valid client gets a reply");
            return;
        }
        if !is_damaged {
            receive(client, &records);
        }
    }
}

fn establish(client: &mut ClientConnection, server: &Arc<ServerConfig>) -> Channel {
    let mut handshake =
        Handshake::accept(Arc::clone(server)).expect("the configuration is complete");
    while client.is_handshaking() || !handshake.is_done() {
        handshake.handle_bytes(&mut sent(client)).expect("both sides are valid");
        receive(client, &handshake.take_unsent());
    }
    handshake.finish().0
}

fn sent(client: &mut ClientConnection) -> Vec<u8> {
    let mut bytes = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut bytes).expect("writing to a Vec can't fail");
    }
    bytes
}

fn receive(client: &mut ClientConnection, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        client.read_tls(&mut bytes).expect("reading from a slice can't fail");
        client.process_new_packets().expect("the server's records are valid");
        // This ends with an error, because the connection is still open.
        let _ = client.reader().read_to_end(&mut Vec::new());
    }
}

fn new_client(config: &Arc<ClientConfig>) -> ClientConnection {
    let name = "localhost".try_into().expect("a valid name");
    let mut client =
        ClientConnection::new(Arc::clone(config), name).expect("the configuration is complete");
    client.set_buffer_limit(None);
    client
}

fn configs(version: &'static SupportedProtocolVersion) -> Configs {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])
        .expect("a certificate can be created");
    let certificate: CertificateDer<'static> = made.cert.der().clone();
    let key =
        PrivateKeyDer::try_from(made.signing_key.serialize_der()).expect("it was just created");
    let provider = Arc::new(crypto_provider());
    let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[version])
        .expect("the provider supports both versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.clone()], key)
        .expect("key and certificate match");
    let mut roots = RootCertStore::empty();
    roots.add(certificate).expect("it is a certificate");
    let mut client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .expect("the provider supports both versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.resumption = Resumption::disabled();
    (Arc::new(client), Arc::new(server))
}
