//! Goal: data of a format that a program does not read is refused with both formats, and a voter
//! file keeps its state when it changes its version.

use super::tests::Source;
use super::*;
use crate::random::Random;
use crate::{ClusterMessage, RegisterRequest, VoterState};

const OLD: FormatRange = FormatRange { oldest: 2, newest: 2 };
const NEW: FormatRange = FormatRange::RELEASED;

fn mismatch(found: u16, oldest: u16, newest: u16) -> FormatMismatch {
    FormatMismatch { found, readable: FormatRange { oldest, newest } }
}

/// A state whose committed topology has format 2, with a proposal in `format`.
fn state_with_proposal(format: u16) -> VoterState {
    let (mut old, mut new) = (Source::new(1, 2), Source::new(2, format));
    VoterState { committed: Some(old.topology()), accepted: Some(new.accepted()), ..old.state() }
}

fn file_with(states: &[VoterState]) -> Vec<u8> {
    let mut disk = vec![0; VOTER_FILE_BYTES];
    let (mut file, _) = VoterFile::read(&disk, NEW).expect("it is empty");
    for state in states {
        match file.next_write(state) {
            VoterFileWrite::Half { at, bytes } => {
                disk[at as usize..][..bytes.len()].copy_from_slice(&bytes);
            }
            VoterFileWrite::Replace(bytes) => disk = bytes,
        }
        file.confirm();
    }
    disk
}

#[test]
fn a_message_of_another_format_is_refused_whatever_its_length() {
    for (format, text) in [
        (9, "format 9, but this node reads only formats 2 to 4: upgrade this node"),
        (1, "format 1, but this node reads only formats 2 to 4: first upgrade all nodes"),
    ] {
        let head = [0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0, format, 0];
        let error = Envelope::frame_bytes(&head, NEW).expect_err("it is unknown");
        assert!(error.to_string().contains(text), "{error}");
    }
    let refusal = NEW.encode_refusal().try_into().expect("it has this length");
    assert_eq!(FormatRange::decode_refusal(&refusal), Ok(NEW));
}

#[test]
fn a_proposal_to_rise_is_sent_in_the_new_format() {
    let VoterState { committed, accepted, promised, .. } = state_with_proposal(3);
    let (base, proposal) = (committed.expect("it is set"), accepted.map(|one| one.topology));
    let request = ClusterMessage::Request(RegisterRequest { ballot: promised, base, proposal });
    let envelope = Envelope::new(2, "a:1".into(), request);
    assert_eq!(envelope.format, 3);
    assert_eq!(
        Envelope::decode(&envelope.encode(), OLD),
        Err(DecodeError::Format(mismatch(3, 2, 2)))
    );
    assert_eq!(Envelope::decode(&envelope.encode(), NEW), Ok(envelope));
}

#[test]
fn optional_fields_are_bounded() {
    let largest = <OptionalFields>::default().with(1, &[7; <OptionalFields>::BYTES_MAX - 4]);
    let largest = largest.expect("it just fits");
    let mut out = Writer { format: 3, ..Writer::default() };
    out.fields(&largest);
    assert!(Reader { format: 3, ..Reader::new(&out.bytes) }.fields().as_ref() == Ok(&largest));
    assert!(largest.with(2, b"").is_none());
}

/// The first release looks only at the first 132 KiB of each half, and overwrites a file in which
/// it finds no valid frame.
#[test]
fn a_larger_voter_file_begins_with_a_small_frame_of_its_version() {
    let mut large = state_with_proposal(3);
    let topology = Arc::make_mut(&mut large.accepted.as_mut().expect("it is set").topology);
    let fields = OptionalFields::default().with(1, &[7; 60_000]).expect("it fits");
    (topology.fields, topology.settings.fields) = (fields.cast(), fields.cast());
    topology.nodes[0].fields = fields;
    for writes in 1..4 {
        let disk = file_with(&vec![large.clone(); writes]);
        assert_eq!(open_frame(&disk, 2), Ok(&[2, 0][..]));
        assert_eq!(VoterFile::read(&disk, OLD), Err(DecodeError::VoterFile(mismatch(2, 1, 1))));
        assert!(VoterFile::read(&disk, NEW).expect("it is valid").1.as_ref() == Some(&large));
    }
}

#[test]
fn a_rejected_rise_leaves_a_file_for_the_old_program() {
    let states = [2, 3, 2].map(state_with_proposal);
    let (_, state) = VoterFile::read(&file_with(&states), OLD).expect("it has version 1 again");
    assert_eq!(state.as_ref(), states.last());
}

#[test]
fn no_damage_makes_a_used_voter_file_look_new() {
    let original = file_with(&[state_with_proposal(3)]);
    for at in (0..10).chain(4096..4200) {
        let mut disk = original.clone();
        disk[at] ^= 1;
        assert!(VoterFile::read(&disk, NEW).is_err(), "byte {at}");
    }
    assert_eq!(VoterFile::read(&original[..VOTER_FILE_BYTES], NEW), Err(DecodeError::Size));
    let mut random = Random::new(3);
    let mut unknown = vec![0; VOTER_FILE_BYTES];
    unknown[..100].fill_with(|| random.next() as u8);
    unknown[8..10].copy_from_slice(&[77, 0]);
    assert_eq!(VoterFile::read(&unknown, NEW), Err(DecodeError::VoterFile(mismatch(77, 1, 2))));
}
