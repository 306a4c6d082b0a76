//! The topic of a case, and the group of the same name.

use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use rdkafka::message::OwnedMessage;
use rdkafka::producer::{BaseProducer, BaseRecord, FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};

use super::brokers::Brokers;
use crate::harness::{DEADLINE, millis, wait_for};

pub struct Topic<'b> {
    pub brokers: &'b Brokers,
    pub name: String,
}

pub fn settings(brokers: &str, topic: &str, more: &str) -> String {
    format!("type = 'kafka', brokers = ['{brokers}'], topic = '{topic}'{more}")
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

/// Returns the messages of a partition, up to the first one with the key `last`.
pub fn receive(client: &ClientConfig, topic: &str, last: &str) -> Vec<OwnedMessage> {
    let consumer: BaseConsumer = client.clone().set("group.id", "test").create().unwrap();
    let (mut start, mut messages) = (TopicPartitionList::new(), Vec::<OwnedMessage>::new());
    start.add_partition_offset(topic, 0, Offset::Beginning).unwrap();
    consumer.assign(&start).unwrap();
    wait_for(last, || {
        let received = std::iter::from_fn(|| consumer.poll(millis(20))).flatten();
        received.map(|message| message.detach()).any(|message| {
            let is_last = message.key() == Some(last.as_bytes());
            messages.push(message);
            is_last
        })
    });
    messages
}

/// Returns a record for partition 0.
pub fn record<'r>(topic: &'r str, key: &'r str, body: &'r [u8]) -> BaseRecord<'r, str, [u8]> {
    BaseRecord::to(topic).key(key).payload(body).partition(0)
}

impl<'b> Topic<'b> {
    pub fn new(brokers: &'b Brokers, case: &str) -> Self {
        Self { brokers, name: case.replace("::", ".") }
    }

    pub fn settings(&self, more: &str) -> String {
        let all = [0, 1, 2].map(|id| self.brokers.address(id, 0)).join("', '");
        settings(&all, &self.name, more)
    }

    pub fn client(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.brokers.address(0, 0));
        config.set("allow.auto.create.topics", "false").set("message.max.bytes", "100000000");
        config
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        self.client().create().unwrap()
    }

    fn consumer(&self) -> BaseConsumer {
        self.client().set("group.id", &self.name).create().unwrap()
    }

    pub fn create(&self, partitions: i32, settings: &[(&str, &str)]) {
        self.create_with(partitions, 1, settings);
    }

    pub fn create_replicated(&self, partitions: i32, settings: &[(&str, &str)]) {
        self.create_with(partitions, 3, settings);
    }

    fn create_with(&self, partitions: i32, replicas: i32, settings: &[(&str, &str)]) {
        let mut topic = NewTopic::new(&self.name, partitions, TopicReplication::Fixed(replicas));
        topic.config = settings.to_vec();
        let admin = self.admin();
        block_on(admin.create_topics([&topic], &AdminOptions::new())).unwrap().remove(0).unwrap();
        self.wait_for_partitions(partitions as usize);
    }

    pub fn grow(&self, partitions: usize) {
        let (admin, new) = (self.admin(), NewPartitions::new(&self.name, partitions));
        block_on(admin.create_partitions([&new], &AdminOptions::new())).unwrap().remove(0).unwrap();
        self.wait_for_partitions(partitions);
    }

    pub fn delete(&self) {
        let admin = self.admin();
        block_on(admin.delete_topics(&[&self.name], &AdminOptions::new()))
            .unwrap()
            .remove(0)
            .unwrap();
        self.wait_for_partitions(0);
    }

    /// Each broker learns of a change on its own.
    fn wait_for_partitions(&self, count: usize) {
        for id in 0..3 {
            wait_for("the partitions", || {
                let mut client = self.client();
                let client = client.set("bootstrap.servers", self.brokers.address(id, 0));
                let client: BaseProducer = client.create().unwrap();
                let metadata = rdkafka::producer::Producer::client(&client)
                    .fetch_metadata(Some(&self.name), DEADLINE);
                metadata.is_ok_and(|it| it.topics()[0].partitions().len() == count)
            });
        }
    }

    /// Removes all messages of partition 0, as retention does.
    pub fn delete_records(&self) {
        let (admin, all) = (self.admin(), self.list(Offset::End));
        block_on(admin.delete_records(&all, &AdminOptions::new())).unwrap();
    }

    fn list(&self, offset: Offset) -> TopicPartitionList {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&self.name, 0, offset).unwrap();
        list
    }

    /// Publishes each `KEY=BODY` in a batch of its own. `KEY` alone is a tombstone.
    pub fn publish(&self, partition: i32, messages: &[&str]) {
        let producer: FutureProducer = self.client().set("linger.ms", "0").create().unwrap();
        for message in messages {
            let (key, payload) = message.split_once('=').unzip();
            let record =
                FutureRecord::to(&self.name).key(key.unwrap_or(message)).partition(partition);
            block_on(producer.send(FutureRecord { payload, ..record }, DEADLINE)).unwrap();
        }
    }

    pub fn receive(&self, last: &str) -> Vec<OwnedMessage> {
        receive(&self.client(), &self.name, last)
    }

    /// The group's offset in partition 0.
    pub fn committed(&self) -> Offset {
        let found = self.consumer().committed_offsets(self.list(Offset::Stored), DEADLINE);
        found.map_or(Offset::Invalid, |list| list.elements()[0].offset())
    }

    /// Sets the offset of partition 0 once the group is empty.
    pub fn move_offset(&self, offset: i64) {
        let (consumer, list) = (self.consumer(), self.list(Offset::Offset(offset)));
        wait_for("an empty group", || consumer.commit(&list, CommitMode::Sync).is_ok());
    }

    /// Waits until the group has committed the end of partition 0.
    pub fn wait_until_read(&self) {
        let consumer = self.consumer();
        wait_for("the commit", || {
            let ends = consumer.fetch_watermarks(&self.name, 0, DEADLINE);
            let found = consumer.committed_offsets(self.list(Offset::Stored), DEADLINE);
            let committed = found.map(|list| list.elements()[0].offset());
            ends.is_ok_and(|(_, end)| committed == Ok(Offset::Offset(end)))
        });
    }

    /// Publishes filler until compaction has removed all messages with this key from partition 0.
    pub fn wait_until_compacted(&self, key: &str) {
        let mut rounds = 0..;
        wait_for("the compaction", || {
            std::thread::sleep(millis(300));
            let filler = format!("filler{}", rounds.next().unwrap());
            self.publish(0, &[&format!(r#"{filler}={{"key":"filler","value":""}}"#)]);
            self.receive(&filler).iter().all(|message| message.key() != Some(key.as_bytes()))
        });
    }
}

/// A topic whose segments are compacted at once.
pub const COMPACTED: [(&str, &str); 4] = [
    ("cleanup.policy", "compact"),
    ("segment.ms", "100"),
    ("delete.retention.ms", "100"),
    ("min.cleanable.dirty.ratio", "0"),
];
