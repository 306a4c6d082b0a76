//! The fixtures of format 3 and of voter files of version 2. Do not change the values: released
//! nodes have encoded exactly these.

use std::sync::Arc;

use ringcache_cluster::{
    ClusterMessage, Envelope, FormatRange, MachineId, NodeProfile, Observations, OptionalFields,
    PlacementCommand, Time, Topology, VOTER_FILE_BYTES, VoterFile, VoterFileWrite, VoterId,
    VoterState,
};

use crate::samples;

fn profile<Owner: Default>() -> OptionalFields<Owner> {
    let profile = NodeProfile {
        survives_crashes: false,
        zone: Some("eu-1a".into()),
        machine: MachineId(0x0102_0304_0506_0708),
        is_machine_named: true,
        client_address: Some("cache.example:31211".into()),
        memory_bytes: None,
    };
    let add = |all: OptionalFields<Owner>, (tag, value)| all.with(tag, value);
    let fields = profile.to_fields(Some(VoterId(201)));
    fields.iter().try_fold(OptionalFields::default(), add).expect("they are short")
}

pub fn topology() -> Topology {
    let mut topology = Topology { format: 3, ..samples::busy() };
    topology.nodes[1].fields = profile();
    let repair = PlacementCommand::Repair.apply(&mut topology, &Observations::new(Time::ZERO));
    repair.expect("it has few pins");
    topology
}

/// Every kind of message. Heartbeats have all three conditions, and node 103 as unreachable.
fn messages() -> Vec<Envelope> {
    let reported = profile().with(20, &[7]).and_then(|it| it.with(21, &103_u64.to_le_bytes()));
    let mut messages = samples::messages();
    for message in &mut messages {
        match message {
            ClusterMessage::NoCluster { introduction, .. } => introduction.fields = profile(),
            ClusterMessage::Topology(known) => *known = Arc::new(topology()),
            ClusterMessage::Heartbeat(it) => it.fields = reported.clone().expect("they are short"),
            _ => {}
        }
    }
    messages.into_iter().map(|message| Envelope::new(3, samples::SENDER.into(), message)).collect()
}

#[test]
fn topologies_of_format_3_keep_their_bytes() {
    let bytes = include_bytes!("busy.topology3");
    assert!(topology().encode() == bytes);
    let read = Topology::decode(bytes, FormatRange::RELEASED).expect("it is valid");
    let fields = &read.nodes[1].fields;
    assert_eq!(
        (fields.zone(), fields.client_address()),
        (Some("eu-1a"), Some("cache.example:31211"))
    );
    assert!(read.settings.fields.orders_repair() && read == topology());
}

#[test]
fn messages_of_format_3_keep_their_bytes() {
    let mut stream = &include_bytes!("all.messages3")[..];
    for envelope in messages() {
        let frame = stream.split_off(..envelope.encode().len()).expect("the frame is complete");
        assert!(envelope.encode() == frame, "{envelope:?}");
        assert_eq!(Envelope::decode(frame, FormatRange::RELEASED), Ok(envelope));
    }
    assert!(stream.is_empty());
}

/// The fixture lacks the zeros at the end of the file.
#[test]
fn voter_files_of_version_2_keep_their_bytes() {
    let [.., voting] = samples::voter_states();
    let state = VoterState { committed: Some(Arc::new(topology())), accepted: None, ..voting };
    let (mut file, _) = VoterFile::read(&vec![0; VOTER_FILE_BYTES], FormatRange::RELEASED).unwrap();
    let VoterFileWrite::Replace(written) = file.next_write(&state) else {
        panic!("format 3 needs another file");
    };
    let mut fixture = include_bytes!("member.voter2").to_vec();
    fixture.resize(written.len(), 0);
    assert!(written == fixture);
    assert_eq!(VoterFile::read(&fixture, FormatRange::RELEASED).map(|it| it.1), Ok(Some(state)));
}
