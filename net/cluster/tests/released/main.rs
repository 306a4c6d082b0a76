//! Goal: today's code reads the bytes of each released format, and writes the same ones.
//!
//! Commit 52dbbb8b has written the files of format 2. `running.voter1` is from a `ringcached` of
//! a cluster of three nodes. The others are that commit's encoding of the values in `samples`.

mod format3;
mod format4;
mod format5;
mod locks;
mod samples;

use ringcache_cluster::{
    Envelope, FormatRange, Topology, VOTER_FILE_BYTES, VoterFile, VoterFileWrite,
};

/// The nodes of the first release, and today's.
const READERS: [FormatRange; 2] = [FormatRange { oldest: 2, newest: 2 }, FormatRange::RELEASED];

#[test]
fn topologies_of_format_2_keep_their_bytes() {
    let fixtures = [
        (&include_bytes!("busy.topology2")[..], samples::busy()),
        (include_bytes!("fragmented.topology2"), samples::fragmented()),
    ];
    for (bytes, topology) in fixtures {
        assert!(topology.encode() == bytes);
        for formats in READERS {
            assert!(Topology::decode(bytes, formats).as_ref() == Ok(&topology));
        }
    }
}

#[test]
fn messages_of_format_2_keep_their_bytes() {
    let mut stream = &include_bytes!("all.messages2")[..];
    for message in samples::messages() {
        let envelope = Envelope::new(2, samples::SENDER.into(), message);
        let head = stream.first_chunk().expect("the fixture has this message");
        let length = Envelope::frame_bytes(head, FormatRange::RELEASED).expect("a valid head");
        let frame = stream.split_off(..length).expect("the frame is complete");
        assert!(envelope.encode() == frame, "{envelope:?}");
        for formats in READERS {
            assert_eq!(Envelope::decode(frame, formats).as_ref(), Ok(&envelope));
        }
    }
    assert!(stream.is_empty());
}

#[test]
fn voter_files_of_version_1_keep_their_bytes() {
    let fixture = include_bytes!("voting.voter1");
    for formats in READERS {
        let mut disk = vec![0; VOTER_FILE_BYTES];
        let (mut file, _) = VoterFile::read(&disk, formats).expect("it is empty");
        for state in samples::voter_states() {
            let VoterFileWrite::Half { at, bytes } = file.next_write(&state) else {
                panic!("format 2 needs no other file");
            };
            disk[at as usize..][..bytes.len()].copy_from_slice(&bytes);
            file.confirm();
        }
        assert!(disk == fixture);
        let [.., newest] = samples::voter_states();
        assert_eq!(VoterFile::read(fixture, formats), Ok((file, Some(newest))));
    }
}

#[test]
fn the_voter_file_of_a_released_node_opens() {
    for formats in READERS {
        let (_, state) = VoterFile::read(include_bytes!("running.voter1"), formats).expect("valid");
        let state = state.expect("the node has written it");
        let topology = state.committed.expect("the node had a cluster");
        assert_eq!((topology.format, topology.nodes.len(), topology.voters.len()), (2, 3, 3));
        assert_eq!((topology.settings.replicas, topology.settings.move_rate), (1, 77));
        assert!(topology.voter(state.id).is_some());
    }
}
