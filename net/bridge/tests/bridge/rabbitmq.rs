//! RabbitMQ as a target and as a source. The broker starts slowly, so all cases share one.

use std::path::{Path, PathBuf};
use std::process::Command;

use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};
use rustix::process::Signal;

use crate::harness::{
    Bridge, Folder, Node, Process, free_port, installed, mirror, rounds, wait_for,
};

struct Rabbit {
    process: Process,
    _port_mapper: Process,
    port: u16,
    tls_port: u16,
    folder: Folder,
}

impl Rabbit {
    fn start() -> Option<Self> {
        // The script in `PATH` would run the system's broker.
        let program = installed("/usr/lib/rabbitmq/bin/rabbitmq-server")?;
        let mut command = Command::new(&program);
        let (folder, [port, tls_port, mapper_port, erlang_port]) =
            (Folder::new(), [(); 4].map(|()| free_port()));
        let mut mapper = Command::new(installed("epmd")?);
        mapper.args(["-address", "127.0.0.1", "-port", &mapper_port.to_string()]);
        folder.write_certificate();
        let home = folder.path().display();
        let settings = format!(
            "listeners.tcp.1 = 127.0.0.1:{port}\nlisteners.ssl.1 = 127.0.0.1:{tls_port}\n\
             ssl_options.certfile = {home}/cert.pem\nssl_options.keyfile = {home}/key.pem\n\
             ssl_options.verify = verify_none\nmax_message_size = 100000\n"
        );
        let erlang = "+S 1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false \
            -kernel inet_dist_use_interface {127,0,0,1}";
        command
            .envs(
                ["HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"]
                    .map(|name| (name, folder.path())),
            )
            .env("RABBITMQ_CONFIG_FILE", folder.write("rabbitmq.conf", settings))
            .env("RABBITMQ_CONF_ENV_FILE", folder.path().join("none"))
            .env("RABBITMQ_ENABLED_PLUGINS_FILE", folder.write("plugins", "[]."))
            .env("RABBITMQ_PLUGINS_DIR", link_libraries(&program, &folder))
            .env("RABBITMQ_DIST_PORT", erlang_port.to_string())
            .env("ERL_EPMD_PORT", mapper_port.to_string())
            .envs([("RABBITMQ_NODENAME", "test@localhost"), ("RABBITMQ_LOGS", "-")])
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang);
        let (_port_mapper, process) =
            (Process::spawn(&folder, mapper), Process::spawn(&folder, command));
        let mut rabbit = Self { process, _port_mapper, port, tls_port, folder };
        rabbit.wait_until_ready(0);
        Some(rabbit)
    }

    fn wait_until_ready(&mut self, earlier_log_bytes: usize) {
        // A start takes over 10 seconds of CPU time, so each stage has a separate deadline.
        for stage in ["Feature flags", "Starting RabbitMQ", "startup complete"] {
            self.process.wait_until_ready(|log| log[earlier_log_bytes..].contains(stage));
        }
    }

    fn settings(&self, more: &str) -> String {
        format!("type = 'rabbitmq', url = 'amqp://127.0.0.1:{}', {more}", self.port)
    }

    fn publishing(&self, node: &Node, more: &str) -> String {
        format!("[pipeline.out]\n{}\nto = {{ {} }}\n", node.as_source(""), self.settings(more))
    }

    fn consuming(&self, node: &Node, more: &str) -> String {
        format!("[pipeline.in]\nfrom = {{ {} }}\n{}\n", self.settings(more), node.as_target())
    }

    fn with_channel<T>(&self, work: impl AsyncFnOnce(&Channel) -> lapin::Result<T>) -> T {
        let session = async {
            let url = format!("amqp://127.0.0.1:{}", self.port);
            let connection = Connection::connect(&url, <_>::default()).await?;
            let channel = connection.create_channel().await?;
            channel.confirm_select(<_>::default()).await?;
            let result = work(&channel).await?;
            connection.close(200, "".into()).await.map(|()| result)
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(session).unwrap()
    }

    fn declare(&self, queue: &str, arguments: &[(&str, AMQPValue)]) {
        let mut table = FieldTable::default();
        for (name, value) in arguments {
            table.insert((*name).into(), value.clone());
        }
        let options = QueueDeclareOptions { durable: true, ..Default::default() };
        self.with_channel(async |channel| {
            channel.queue_declare(queue.into(), options, table).await
        });
    }

    fn publish(&self, queue: &str, body: &[u8]) {
        let (options, properties) = Default::default();
        self.with_channel(async |channel| {
            channel.basic_publish("".into(), queue.into(), options, body, properties).await?.await
        });
    }

    fn take(&self, queue: &str) -> Option<Vec<u8>> {
        let options = BasicGetOptions { no_ack: true };
        let message =
            self.with_channel(async |channel| channel.basic_get(queue.into(), options).await);
        message.map(|message| message.delivery.data)
    }
}

/// Returns a folder with the broker's libraries but no plugins, which it would load at each start.
fn link_libraries(program: &Path, folder: &Folder) -> PathBuf {
    let all = program.canonicalize().unwrap().with_file_name("../plugins");
    let needed = folder.path().join("libraries");
    std::fs::create_dir(&needed).unwrap();
    for library in std::fs::read_dir(all).unwrap().flatten() {
        let name = library.file_name().into_string().unwrap();
        if !name.starts_with("rabbitmq_") || name.starts_with("rabbitmq_prelaunch") {
            std::os::unix::fs::symlink(library.path(), needed.join(name)).unwrap();
        }
    }
    needed
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

#[test]
fn faults_and_kills_lose_nothing() {
    let Some(mut rabbit) = Rabbit::start() else { return };
    bad_messages_stop_the_bridge_or_become_dead_letters(&rabbit);
    refusals_say_what_to_do(&rabbit);
    a_full_queue_and_a_silent_broker_only_delay_changes(&mut rabbit);
    let to = rabbit.settings("queue = 'mirror', format = 'value'");
    let secure = to
        .replace("amqp:", "amqps:")
        .replace(&rabbit.port.to_string(), &rabbit.tls_port.to_string());
    let from = format!("{secure}, tls = {{ ca = {:?} }}", rabbit.folder.path().join("cert.pem"));
    mirror::run(&to, &from, &mut || {
        rabbit.process.kill();
        rabbit.wait_until_ready(rabbit.process.log().len());
    });
}

fn bad_messages_stop_the_bridge_or_become_dead_letters(rabbit: &Rabbit) {
    let folder = Folder::new();
    let node = Node::start(&folder, &[]);
    rabbit.declare("dead", &[]);
    rabbit.declare(
        "in",
        &[("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("dead"))],
    );
    rabbit.publish("in", b"\xff");
    rabbit.publish("in", br#"{"key":"a","value":"1"}"#);
    let config = rabbit.consuming(&node, "queue = 'in'");
    Bridge::start(&folder, &config).fails_with("in the queue in: not UTF-8");
    let skipping = config + "on_error = 'skip'";
    Bridge::start_with(&folder, &skipping, &["run", "--dry-run"]).succeeds();
    let _bridge = Bridge::start(&folder, &skipping);
    wait_for("the good message", || node.client().get("a").is_some());
    wait_for("the dead letter", || rabbit.take("dead") == Some(vec![0xff]));
    let long_key = format!(r#"{{"key":"{:0300}","value":"1"}}"#, 0).into_bytes();
    rabbit.publish("in", &long_key);
    wait_for("the rejected message", || rabbit.take("dead").as_ref() == Some(&long_key));
}

fn refusals_say_what_to_do(rabbit: &Rabbit) {
    let folder = Folder::new();
    let node = Node::start(&folder, &[]);
    node.client().set("a", "x".repeat(100_000));
    let run = |config: String| {
        Bridge::start_with(&folder, &(config + "retry_for = 0"), &["run", "--restart"])
    };
    let to = |more| rabbit.publishing(&node, more);
    run(to("queue = 'q'").replace("//", "//guest:wrong@")).fails_with("check the login");
    run(to("queue = 'q'")).fails_with("set `max_message_size`");
    run(to("queue = 'q', max_message_size = 100000")).fails_with("key a: the message is too large");
    run(to("exchange = 'none'")).fails_with("no exchange 'none'");
    run(to("exchange = 'amq.topic', format = 'event'"))
        .fails_with("no queue receives the routing key `a`");
}

fn a_full_queue_and_a_silent_broker_only_delay_changes(rabbit: &mut Rabbit) {
    let folder = Folder::new();
    let (source, target) = (Node::start(&folder, &[]), Node::start(&folder, &[]));
    rabbit.declare("short", &[("x-max-length", 20.into()), ("x-overflow", text("reject-publish"))]);
    rounds::write(source.port, 1, rounds::command).join().unwrap();
    let start = |config: String| Bridge::start(&folder, &(config + "timeout = 2"));
    let mut publisher = start(rabbit.publishing(&source, "queue = 'short'"));
    publisher.process.wait_for_log("a queue is full");
    publisher.process.wait_for_log("did not answer");
    let mut consumer = start(rabbit.consuming(&target, "queue = 'short'"));
    rounds::wait_for_round(&mut target.client(), 1);
    rabbit.process.signal(Signal::STOP);
    rounds::write(source.port, 2, rounds::command).join().unwrap();
    consumer.process.wait_for_log("retrying");
    rabbit.process.signal(Signal::CONT);
    rounds::wait_for_round(&mut target.client(), 2);
}
