//! The fixtures of format 4. Do not change the values: 0.4.0 has encoded exactly these.

use std::sync::Arc;

use ringcache_cluster::{ClusterMessage, Envelope, FormatRange, SurveyScope, Topology, settings};

use crate::{format3, samples};

fn topology() -> Topology {
    let mut topology = Topology { format: 4, ..format3::topology() };
    for (name, value) in [("site", "7"), ("read-lag", "200ms")] {
        settings::set(&mut topology.settings, name, value).expect("it is valid");
    }
    topology
}

#[test]
fn messages_of_format_4_keep_their_bytes() {
    let new = [
        ClusterMessage::Topology(Arc::new(topology())),
        ClusterMessage::Newer(topology().cluster, 90),
        ClusterMessage::ChangeQuery(89),
        ClusterMessage::SurveyQuery(SurveyScope::Remarkable),
        ClusterMessage::SurveyQuery(SurveyScope::All),
    ];
    let mut stream = &include_bytes!("all.messages4")[..];
    for message in samples::messages().into_iter().chain(new) {
        let envelope = Envelope::new(4, samples::SENDER.into(), message);
        let frame = stream.split_off(..envelope.encode().len()).expect("the frame is complete");
        assert!(envelope.encode() == frame, "{envelope:?}");
        assert_eq!(Envelope::decode(frame, FormatRange::RELEASED), Ok(envelope));
    }
    assert!(stream.is_empty());
}
