//! TLS, SCRAM, rights, and settings that cannot work.

use super::Case;
use super::topic::settings;
use crate::harness::{Bridge, Node, example, write_certificate};

impl Case<'_> {
    /// Both ends must fail at their first attempt. `listener` is an index into a broker's ports.
    #[track_caller]
    fn expect_refusal(&self, listener: usize, more: &str, cause: &str) {
        let end = settings(&self.topic.brokers.address(0, listener), &self.topic.name, more);
        let consuming = format!("from = {{ {end}, group = 'refused' }}\n{}", self.node.as_target());
        for ends in [consuming, format!("{}\nto = {{ {end} }}", self.node.as_source(""))] {
            let mut bridge = self.start(&format!("[pipeline.p]\n{ends}"));
            bridge.process.wait();
            assert!(!bridge.process.log().contains("retrying"));
            bridge.fails_with(cause);
        }
    }
}

pub fn logins_and_certificates_work_or_are_named(case: &mut Case<'_>) {
    case.topic.name = "prices".into();
    case.topic.create(1, &[]);
    let brokers = case.topic.brokers;
    for name in ["ca.pem", "node.pem"] {
        case.folder.write(name, std::fs::read(brokers.folder.path().join(name)).unwrap());
    }
    let mutual = ", format = 'value', tls = { ca = 'ca.pem', cert = 'node.pem', key = 'node.pem' }";
    let (source, to) =
        (Node::start(&case.folder, &[]), settings(&brokers.address(0, 2), "prices", mutual));
    let _publisher =
        case.start(&format!("[pipeline.out]\n{}\nto = {{ {to} }}", source.as_source("")));
    let config = example("bridge/queues.md", "Read a Kafka topic", "toml")
        .replace("kafka-1:9093", &brokers.address(0, 1))
        .replace("127.0.0.1:11211", &case.node.address().to_string());
    let mut command = Bridge::command();
    command
        .arg("run")
        .arg(case.folder.write("recipe.toml", config))
        .env("KAFKA_PASSWORD", "secret");
    let _consumer = ringcache_test_support::process::Process::spawn(case.folder.path(), command);
    source.connect().set("any", r#"{"article":{"id":7},"cents":199}"#);
    case.node.wait_for_value("price:7", Some("199"));

    write_certificate(&case.folder);
    let login = |user, password, ca| {
        format!(", user = '{user}', password = '{password}', tls = {{ {ca} }}")
    };
    case.expect_refusal(1, &login("ada", "wrong", "ca = 'ca.pem'"), "check `user`, `password`");
    case.expect_refusal(1, &login("eve", "secret", "ca = 'ca.pem'"), "grant the user access");
    case.expect_refusal(1, &login("ada", "secret", "ca = 'cert.pem'"), "set `tls.ca`");
    case.expect_refusal(1, &login("ada", "secret", ""), "set `tls.ca`");
    let other =
        login("ada", "secret", "ca = 'ca.pem'") + ", properties = { 'sasl.mechanisms' = 'PLAIN' }";
    case.expect_refusal(1, &other, "set the property sasl.mechanism");
    case.expect_refusal(2, ", tls = { ca = 'ca.pem' }", "check `tls.cert`");
}

pub fn mistakes_in_the_settings_are_named(case: &mut Case<'_>) {
    case.expect_refusal(0, "", "create the topic, or correct `topic`");
    case.topic.create(1, &[]);
    let transactional = case.publishing(", properties = { 'transactional.id' = 't' }");
    case.start(&transactional).fails_with("remove the property transactional.id");
    let hasty = ", properties = { 'session.timeout.ms' = '4000', 'heartbeat.interval.ms' = '300' }";
    case.start(&case.consuming(hasty)).fails_with("within the brokers' limits");
}
