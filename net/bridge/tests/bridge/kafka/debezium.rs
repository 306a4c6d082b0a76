//! The messages of the real Debezium, from Kafka Connect with its connector for PostgreSQL.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Mutex;

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;

use super::Case;
use super::brokers::java;
use crate::harness::{Database, example, peer, wait_for};

const WORKER: &str = "key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
offset.storage.file.filename=offsets
plugin.discovery=service_load
";

fn recipe(language: &str) -> String {
    example("bridge/queues.md", "Follow a database through Debezium", language)
}

/// Starts the connector of the manual. The lines of `more` replace its own.
pub fn connect(case: &Case<'_>, jars: &Path, database: &Database, more: &str) -> Process {
    let (broker, port) = (case.topic.brokers.address(0, 0), free_port());
    let addresses = format!("bootstrap.servers={broker}\nlisteners=http://127.0.0.1:{port}");
    case.folder.write("worker.properties", format!("{WORKER}{addresses}"));
    let connector = recipe("properties").replace("5432", &database.port.to_string());
    case.folder.write("shop.properties", format!("{connector}\n{more}"));
    let program =
        "org.apache.kafka.connect.cli.ConnectStandalone worker.properties shop.properties";
    // A start keeps both cores of a small machine busy.
    static STARTING: Mutex<()> = Mutex::new(());
    let _alone = STARTING.lock();
    let process = Process::spawn(case.folder.path(), java(jars, program));
    wait_for("Kafka Connect", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    process
}

pub fn the_recipe_follows_postgres(case: &mut Case<'_>) {
    let Some((jars, database)) = peer("debezium").zip(Database::postgres()) else { return };
    case.topic.name = "shop.public.users".into();
    let Case { topic, node, .. } = &*case;
    topic.create(1, &[]);
    database.query(
        "CREATE TABLE users (id int PRIMARY KEY, name text, notes text);
         ALTER TABLE users ALTER notes SET STORAGE EXTERNAL;
         INSERT INTO users VALUES (1, 'Ada'), (2, 'Bo'), (3, 'Cy')",
    );
    let (_connect, broker) = (connect(case, &jars, &database, ""), topic.brokers.address(0, 0));
    let config = recipe("toml")
        .replace("127.0.0.1:9092", &broker)
        .replace("127.0.0.1:11211", &node.address().to_string());
    let _bridge = case.start(&config);

    let expect = |statement: &str, states: &[(u32, Option<&str>)]| {
        database.query(statement);
        for (id, name) in states {
            let row = name.map(|name| format!(r#"{{"id":{id},"name":"{name}","notes":null}}"#));
            node.wait_for_value(&format!("user:{id}"), row.as_deref());
        }
    };
    expect("SELECT 1", &[(1, Some("Ada")), (2, Some("Bo")), (3, Some("Cy"))]);
    expect("INSERT INTO users VALUES (4, 'Di')", &[(4, Some("Di"))]);
    expect("UPDATE users SET name = 'Al' WHERE id = 1", &[(1, Some("Al"))]);
    expect("DELETE FROM users WHERE id = 2", &[(2, None)]);
    expect("UPDATE users SET id = 5 WHERE id = 3", &[(5, Some("Cy")), (3, None)]);
    let large = "UPDATE users SET notes = repeat('x', 9000) WHERE id = 4";
    expect(&format!("{large}; UPDATE users SET name = 'Do' WHERE id = 4"), &[(4, None)]);
    expect("TRUNCATE users; INSERT INTO users VALUES (6, 'Ed')", &[(6, Some("Ed")), (1, None)]);
}
