//! Starts RabbitMQ, and reads and writes its queues.

use std::path::{Path, PathBuf};
use std::process::Command;

use futures_util::StreamExt;
use lapin::options::{BasicGetOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{Channel, Connection};
use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::{Process, Signal};
use ringcache_test_support::server::Directory;
use serde_json::json;

use crate::harness::{Node, installed, peer};

pub struct Rabbit {
    pub process: Process,
    _port_mapper: Process,
    pub port: u16,
    pub tls_port: u16,
    pub folder: Directory,
}

impl Rabbit {
    /// Accepts messages of up to 100,000 bytes.
    pub fn version_3() -> Option<Self> {
        // The script in `PATH` would run the system's broker.
        let program = installed("/usr/lib/rabbitmq/bin/rabbitmq-server")?;
        Some(Self::start(Command::new(program), &installed("epmd")?, 100_000))
    }

    /// Accepts messages of up to 200 MB.
    pub fn version_4() -> Option<Self> {
        let prefix = peer("rabbitmq-4")?;
        let mut command = Command::new(prefix.join("lib/rabbitmq/sbin/rabbitmq-server"));
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", prefix.display()));
        Some(Self::start(command, &prefix.join("bin/epmd"), 200_000_000))
    }

    fn start(mut command: Command, port_mapper: &Path, message_bytes_max: usize) -> Self {
        let program = PathBuf::from(command.get_program());
        let (folder, [port, tls_port, mapper_port, erlang_port]) =
            (Directory::create(), [(); 4].map(|()| free_port()));
        let mut mapper = Command::new(port_mapper);
        mapper.args(["-address", "127.0.0.1", "-port", &mapper_port.to_string()]);
        crate::harness::write_certificate(&folder);
        folder.write("definitions.json", definitions());
        let home = folder.path().display();
        let settings = format!(
            "listeners.tcp.1 = 127.0.0.1:{port}\nlisteners.ssl.1 = 127.0.0.1:{tls_port}\n\
             ssl_options.certfile = {home}/cert.pem\nssl_options.keyfile = {home}/key.pem\n\
             ssl_options.verify = verify_none\nmax_message_size = {message_bytes_max}\n\
             load_definitions = {home}/definitions.json\n"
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
            (Process::spawn(folder.path(), mapper), Process::spawn(folder.path(), command));
        let mut rabbit = Self { process, _port_mapper, port, tls_port, folder };
        rabbit.wait_until_ready(0);
        rabbit
    }

    pub fn wait_until_ready(&mut self, earlier_log_bytes: usize) {
        // A start takes over 10 seconds of CPU time, so each stage has a separate deadline.
        // Version 4 omits the first stage at a restart.
        let stages = ["Feature flags", "Starting RabbitMQ", "startup complete"];
        for at in 0..stages.len() {
            let is_reached = |log: &str| stages[at..].iter().any(|stage| log.contains(stage));
            self.process.wait_until_ready(|log| is_reached(&log[earlier_log_bytes..]));
        }
    }

    /// Stops the broker in an orderly way, and starts it again.
    pub fn restart(&mut self) {
        self.process.signal(Signal::TERM);
        self.process.wait();
        self.wait_until_ready(self.process.log().len());
    }

    pub fn settings(&self, more: &str) -> String {
        format!("type = 'rabbitmq', url = 'amqp://127.0.0.1:{}', {more}", self.port)
    }

    pub fn publishing(&self, node: &Node, more: &str) -> String {
        format!("[pipeline.out]\n{}\nto = {{ {} }}\n", node.as_source(""), self.settings(more))
    }

    pub fn consuming(&self, node: &Node, more: &str) -> String {
        format!("[pipeline.in]\nfrom = {{ {} }}\n{}\n", self.settings(more), node.as_target())
    }

    pub fn with_channel<T>(&self, work: impl AsyncFnOnce(&Channel) -> lapin::Result<T>) -> T {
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

    pub fn declare(&self, queue: &str, arguments: &[(&str, AMQPValue)]) {
        self.with_channel(async |channel| declare_on(channel, queue, arguments).await);
    }

    /// Deletes a queue, and declares it again without a pause.
    pub fn replace(&self, queue: &str, arguments: &[(&str, AMQPValue)]) {
        self.with_channel(async |channel| {
            channel.queue_delete(queue.into(), <_>::default()).await?;
            declare_on(channel, queue, arguments).await
        });
    }

    pub fn publish(&self, queue: &str, body: &[u8]) {
        self.publish_all(queue, [body]);
    }

    pub fn publish_all(&self, queue: &str, bodies: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        self.with_channel(async |channel| {
            for body in bodies {
                let (body, (options, properties)) = (body.as_ref(), Default::default());
                channel.basic_publish("".into(), queue.into(), options, body, properties).await?;
            }
            channel.wait_for_confirms().await
        });
    }

    pub fn delete(&self, queue: &str) {
        self.with_channel(async |channel| channel.queue_delete(queue.into(), <_>::default()).await);
    }

    /// The number of messages that no consumer holds, and the number of consumers.
    pub fn counts(&self, queue: &str) -> (u32, u32) {
        let passive = QueueDeclareOptions { passive: true, ..Default::default() };
        let found = self.with_channel(async |channel| {
            channel.queue_declare(queue.into(), passive, <_>::default()).await
        });
        (found.message_count(), found.consumer_count())
    }

    /// Runs `work` while a consumer holds the first `messages`, and then fails their delivery.
    pub fn hold<T>(&self, queue: &str, messages: u16, work: impl FnOnce() -> T) -> T {
        self.with_channel(async |channel| {
            channel.basic_qos(messages, <_>::default()).await?;
            let (tag, options, arguments) = Default::default();
            let mut consumer = channel.basic_consume(queue.into(), tag, options, arguments).await?;
            consumer.by_ref().take(messages.into()).count().await;
            Ok(work())
        })
    }

    pub fn take(&self, queue: &str) -> Option<Vec<u8>> {
        let options = BasicGetOptions { no_ack: true };
        let message =
            self.with_channel(async |channel| channel.basic_get(queue.into(), options).await);
        message.map(|message| message.delivery.data)
    }
}

async fn declare_on(
    channel: &Channel,
    queue: &str,
    arguments: &[(&str, AMQPValue)],
) -> lapin::Result<()> {
    let mut table = FieldTable::default();
    for (name, value) in arguments {
        table.insert((*name).into(), value.clone());
    }
    let options = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(queue.into(), options, table).await.map(drop)
}

/// Returns a folder with the broker's libraries but no plugins, which it would load at each start.
fn link_libraries(program: &Path, folder: &Directory) -> PathBuf {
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

pub fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// `guest` may do everything. The other users have one right, which they are named after.
fn definitions() -> String {
    let names = ["guest", "configure", "write", "read"];
    let users = names.map(|name| json!({ "name": name, "password": name, "tags": "" }));
    let permissions = names.map(|name| {
        let on = |right| if name == right || name == "guest" { ".*" } else { "^$" };
        json!({ "user": name, "vhost": "/",
            "configure": on("configure"), "write": on("write"), "read": on("read") })
    });
    json!({ "vhosts": [{ "name": "/" }], "users": users, "permissions": permissions }).to_string()
}
