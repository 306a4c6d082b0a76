//! Decides whether an error of Kafka is transient, and names its remedy. No I/O.

use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use crate::error::Error;

pub(super) fn invalid_settings(error: KafkaError) -> Error {
    // The whole error would show the value, which may be a password.
    let reason = match error {
        KafkaError::ClientConfig(_, reason, ..) => reason,
        other => other.to_string(),
    };
    let needs_tls =
        !cfg!(feature = "kafka-tls") && (reason.contains("SSL") || reason.contains("SCRAM"));
    let advice = if needs_tls { ": build the bridge with --features kafka-tls" } else { "" };
    Error::fatal(format!("`properties`: {reason}{advice}"))
}

/// Recognizes a refused login or certificate. The client reports a broker that fails during either
/// exchange with the same codes, so only `reason` tells them apart.
pub(super) fn refusal(code: Option<Code>, reason: &str) -> Option<Error> {
    let has = |signs: &[&str]| signs.iter().any(|sign| reason.contains(sign));
    let advice = if has(&["certificate verify failed"]) {
        "set `tls.ca` to the brokers' authority, and use the names in their certificates"
    } else if has(&["alert bad certificate", "alert certificate", "alert unknown ca"]) {
        "the broker needs a certificate that it trusts: check `tls.cert` and `tls.key`"
    } else if code != Some(Code::Authentication) {
        return None;
    } else if has(&["Unsupported SASL mechanism"]) {
        "set the property sasl.mechanism"
    } else if has(&["SASL authentication error", "Request not valid in current SASL state"]) {
        "check `user`, `password` and the property sasl.mechanism"
    } else {
        return None;
    };
    Some(Error::fatal(format!("Kafka refuses the connection: {reason}: {advice}")))
}

/// Classifies an error as transient or fatal, and adds advice for the user.
pub(super) fn classify(error: &KafkaError, topic: &str) -> Error {
    let with = |advice| format!("Kafka topic {topic}: {error}: {advice}");
    match error.rdkafka_error_code() {
        Some(Code::SaslAuthenticationFailed) => Error::fatal(with("check `user` and `password`")),
        Some(Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed) => {
            Error::fatal(with("grant the user access to the topic"))
        }
        Some(Code::GroupAuthorizationFailed) => {
            Error::fatal(with("grant the user access to the group"))
        }
        Some(Code::InvalidTopic) => Error::fatal(with("correct `topic`")),
        Some(Code::InvalidGroupId) => Error::fatal(with("correct `group`")),
        Some(Code::InvalidSessionTimeout) => {
            Error::fatal(with("set the property session.timeout.ms within the brokers' limits"))
        }
        Some(Code::InconsistentGroupProtocol | Code::UnsupportedAssignor) => {
            Error::fatal(with("give all members of the group the same protocol and assignor"))
        }
        Some(Code::UnsupportedVersion | Code::UnsupportedFeature) => {
            Error::fatal(with("the brokers are too old for one of the `properties`"))
        }
        Some(Code::UnsupportedCompressionType) => {
            Error::fatal(with("set another compression.codec"))
        }
        Some(Code::FencedInstanceId) => {
            Error::fatal(with("give each bridge its own group.instance.id"))
        }
        Some(Code::UnreleasedInstanceId) => Error::transient(with(
            "another bridge has this group.instance.id, or its session has not timed out yet",
        )),
        Some(Code::InvalidTimestamp) => Error::fatal(with("correct the clock of this machine")),
        Some(Code::UnknownTopic | Code::UnknownTopicOrPartition) => {
            Error::transient(with("create the topic, or correct `topic`"))
        }
        Some(Code::NotLeaderForPartition | Code::LeaderNotAvailable | Code::UnknownPartition) => {
            Error::transient(with("the topic or its leaders are changing"))
        }
        Some(Code::NotEnoughReplicas | Code::NotEnoughReplicasAfterAppend) => {
            Error::transient(with("start the brokers that are missing"))
        }
        _ => Error::transient(with("check `brokers`, `tls`, `user` and the state of the brokers")),
    }
}

/// Whether the client recovers from this error of a poll automatically.
pub(super) fn is_recoverable(error: &KafkaError) -> bool {
    let is_connection = matches!(
        error.rdkafka_error_code(),
        Some(
            Code::BrokerTransportFailure
                | Code::AllBrokersDown
                | Code::Resolve
                | Code::SSL
                | Code::Authentication
                | Code::OperationTimedOut
        )
    );
    is_connection || matches!(error, KafkaError::PartitionEOF(_))
}

pub(super) fn is_unknown_topic(error: &KafkaError) -> bool {
    matches!(error.rdkafka_error_code(), Some(Code::UnknownTopic | Code::UnknownTopicOrPartition))
}
