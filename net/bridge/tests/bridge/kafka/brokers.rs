//! Three brokers of Apache Kafka from `RINGCACHE_PEERS`, each with a controller.

use std::path::PathBuf;
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::Directory;

use crate::harness::{installed, millis, peer, wait_for};

/// Only `eve` has no rights.
const SETTINGS: &str = "process.roles=broker,controller
controller.listener.names=CONTROLLER
inter.broker.listener.name=PLAINTEXT
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,SSL:SSL
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:ada;User:CN=node
sasl.enabled.mechanisms=SCRAM-SHA-512
listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=\
org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.ssl.ssl.client.auth=required
ssl.keystore.type=PEM
ssl.keystore.location=node.pem
ssl.truststore.type=PEM
ssl.truststore.location=ca.pem
offsets.topic.num.partitions=3
transaction.state.log.num.partitions=1
group.initial.rebalance.delay.ms=0
log.cleaner.backoff.ms=200
log.cleaner.dedupe.buffer.size=4000000
log.index.size.max.bytes=100000
";
const USERS: [&str; 2] = ["ada", "eve"];

pub struct Brokers {
    pub processes: Vec<Process>,
    /// Of each broker: the ports for plain text, SCRAM with TLS, mutual TLS, and the controller.
    pub ports: [[u16; 4]; 3],
    /// It has `ca.pem`, and `node.pem` with a certificate and its key.
    pub folder: Directory,
    jars: PathBuf,
}

/// A Java program with the jars of a folder, tuned for a short life.
pub fn java(jars: &std::path::Path, arguments: &str) -> Command {
    let mut command = Command::new("java");
    let flags = std::env::var("RINGCACHE_KAFKA_JAVA").unwrap_or("-XX:TieredStopAtLevel=1".into());
    command.args(flags.split(' ')).args([
        "-Xmx512m",
        "-XX:+UseSerialGC",
        "-XX:-UsePerfData",
        "-cp",
    ]);
    command.arg(jars.join("*")).args(arguments.split(' '));
    command
}

impl Brokers {
    pub fn start() -> Option<Self> {
        let (jars, folder) = (installed("java").and_then(|_| peer("kafka"))?, Directory::create());
        write_certificates(&folder);
        let ports = [(); 3].map(|()| [(); 4].map(|()| free_port()));
        let voters = (0..3).map(|id| format!("{id}@127.0.0.1:{}", ports[id][3]));
        let voters = Vec::from_iter(voters).join(",");
        let users = USERS.map(|name| format!("-S SCRAM-SHA-512=[name={name},password=secret]"));
        let format = |id: usize| {
            let names = ["PLAINTEXT", "SASL_SSL", "SSL", "CONTROLLER"].into_iter().zip(ports[id]);
            let listeners =
                Vec::from_iter(names.map(|(name, at)| format!("{name}://127.0.0.1:{at}")));
            let own = format!("node.id={id}\nlog.dirs=data{id}\nlisteners={}", listeners.join(","));
            folder.write(
                &id.to_string(),
                format!("{SETTINGS}{own}\ncontroller.quorum.voters={voters}"),
            );
            let tool = "kafka.tools.StorageTool format -t AAAAAAAAAAAAAAAAAAAAAg";
            Process::spawn(
                folder.path(),
                java(&jars, &format!("{tool} -c {id} {}", users.join(" "))),
            )
        };
        for mut formatting in [0, 1, 2].map(format) {
            assert!(formatting.wait().success());
        }
        let start = |id| Process::spawn(folder.path(), java(&jars, &format!("kafka.Kafka {id}")));
        let mut brokers =
            Self { processes: Vec::from_iter((0..3).map(start)), ports, folder, jars };
        (0..3).for_each(|id| brokers.wait_until_ready(id));
        Some(brokers)
    }

    /// Kills a broker with SIGKILL, and starts it again.
    pub fn restart(&mut self, id: usize) {
        self.processes[id].kill();
        self.wait_until_ready(id);
    }

    fn wait_until_ready(&mut self, id: usize) {
        let mut config = ClientConfig::new();
        let client: BaseConsumer =
            config.set("bootstrap.servers", self.address(id, 0)).create().unwrap();
        self.processes[id].wait_until_ready(|_| {
            let metadata = client.fetch_metadata(None, millis(500));
            metadata.is_ok_and(|it| it.brokers().iter().any(|broker| broker.id() == id as i32))
        });
        wait_for("all replicas in sync", || {
            let Ok(metadata) = client.fetch_metadata(None, millis(500)) else { return false };
            let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
            partitions.all(|partition| partition.isr().len() == partition.replicas().len())
        });
    }

    pub fn address(&self, id: usize, listener: usize) -> String {
        format!("127.0.0.1:{}", self.ports[id][listener])
    }

    /// A program of `kafka-tools`.
    pub fn tool(&self, name: &str, arguments: &str) -> Command {
        let server = self.address(0, 0);
        java(
            &self.jars,
            &format!("org.apache.kafka.tools.{name} --bootstrap-server {server} {arguments}"),
        )
    }
}

fn write_certificates(folder: &Directory) {
    let named = |name, addresses: &[String]| {
        let mut parameters = CertificateParams::new(addresses).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, name);
        parameters
    };
    let mut authority = named("authority", &[]);
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let signed = named("node", &["127.0.0.1".into()]).signed_by(&key, &authority).unwrap();
    folder.write("ca.pem", authority.pem());
    folder.write("node.pem", key.serialize_pem() + &signed.pem());
}
