//! Frames that arrive in pieces, damaged or too long.

use super::{FLAG_REWOUND, FrameError, FrameHeader, FrameKind, FrameReader, HEADER_BYTES, push};

#[test]
fn frames_are_complete_for_every_fragmentation() {
    let mut bytes = Vec::new();
    push(&mut bytes, FrameKind::Ping, 0, 0, b"12345678");
    push(&mut bytes, FrameKind::Records, FLAG_REWOUND, 7, &[3; 1000]);
    for step in [1, 3, 24, 25, 500, bytes.len()] {
        let mut reader = FrameReader::default();
        let mut seen = Vec::new();
        for piece in bytes.chunks(step) {
            reader.push(piece);
            while let Some(frame) = reader.front(1 << 20).expect("intact") {
                assert!(frame.is_intact);
                seen.push((frame.header.kind, frame.header.sequence, frame.payload.to_vec()));
                let whole = HEADER_BYTES + frame.payload.len();
                reader.advance(whole);
            }
        }
        assert!(reader.is_empty());
        assert_eq!(
            seen,
            [(FrameKind::Ping, 0, b"12345678".to_vec()), (FrameKind::Records, 7, vec![3; 1000])]
        );
    }
}

/// Goal: every flipped bit is detected. Damaged records are reported, everything else ends the
/// link.
#[test]
fn every_flipped_bit_is_detected() {
    for kind in [FrameKind::Records, FrameKind::Ack] {
        let mut bytes = Vec::new();
        push(&mut bytes, kind, 0, 9, &[0x5a; 16]);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let mut reader = FrameReader::default();
            reader.push(&damaged);
            match reader.front(1 << 20) {
                Err(FrameError::Header) => assert!(bit < HEADER_BYTES * 8),
                Err(FrameError::Payload) => {
                    assert!(kind == FrameKind::Ack && bit >= HEADER_BYTES * 8)
                }
                Ok(Some(frame)) => {
                    assert!(
                        !frame.is_intact && kind == FrameKind::Records && bit >= HEADER_BYTES * 8
                    );
                }
                other => panic!("bit {bit} of {kind:?}: {other:?}"),
            }
        }
    }
}

#[test]
fn invalid_headers_are_refused() {
    let header = FrameHeader {
        payload_bytes: 8,
        kind: FrameKind::Ping,
        flags: 0,
        sequence: 0,
        payload_crc: 0,
    };
    let refused = |change: fn(&mut [u8; HEADER_BYTES])| {
        let mut bytes = header.to_bytes();
        change(&mut bytes);
        let crc = super::crc32c(&bytes[..20]);
        bytes[20..].copy_from_slice(&crc.to_le_bytes());
        FrameHeader::parse(&bytes).expect_err("refused")
    };
    assert_eq!(refused(|bytes| bytes[4] = 200), FrameError::Kind(200));
    assert_eq!(refused(|bytes| bytes[5] = 128), FrameError::Kind(8));
    assert_eq!(refused(|bytes| bytes[6] = 1), FrameError::Kind(8));
    assert_eq!(refused(|bytes| bytes[3] = 0xff), FrameError::Long(0xff00_0008));
    assert_eq!(refused(|bytes| bytes[0] = 9), FrameError::Long(9), "a ping has 8 bytes");
}

/// Goal: a value above the receiver's limit takes no memory, and the next frame is read
/// correctly.
#[test]
fn a_value_that_is_too_large_is_skipped() {
    let mut bytes = Vec::new();
    let head = [&[7; 8][..], &5u32.to_le_bytes(), b"12345"].concat();
    let start = super::open(&mut bytes);
    bytes.extend_from_slice(&head);
    let payload_bytes = (head.len() + 100_000) as u32;
    let payload_crc = super::crc32c(&head);
    let header =
        FrameHeader { payload_bytes, kind: FrameKind::Large, flags: 0, sequence: 1, payload_crc };
    bytes[start..start + HEADER_BYTES].copy_from_slice(&header.to_bytes());
    bytes.resize(bytes.len() + 100_000, 1);
    push(&mut bytes, FrameKind::Ping, 0, 0, b"12345678");
    for step in [1, 41, 1000, bytes.len()] {
        let (mut reader, mut seen) = (FrameReader::default(), Vec::new());
        for piece in bytes.chunks(step) {
            reader.push(piece);
            while let Some(frame) = reader.front(50_000).expect("intact") {
                seen.push((frame.header.kind, frame.is_too_large(), frame.payload.to_vec()));
                let frame_bytes = frame.header.frame_bytes();
                reader.advance(frame_bytes);
            }
            assert!(reader.len() < step + HEADER_BYTES + head.len());
        }
        let ping = (FrameKind::Ping, false, b"12345678".to_vec());
        assert_eq!(seen, [(FrameKind::Large, true, head.clone()), ping], "{step}");
    }
}
