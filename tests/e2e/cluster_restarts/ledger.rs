//! A client that knows which values each of its keys may have.

use std::io;

use ringcache_test_support::random::Random;

use crate::server::Connection;

const KEYS: usize = 2000;
/// Commands that are sent together, for different keys.
const BATCH: usize = 20;

/// A value is the number of the command that wrote it. `None` is a missing key.
type KeyValue = Option<u64>;

pub struct Ledger {
    /// By key: the acknowledged value, followed by those of commands with an unknown outcome.
    possible: Vec<Vec<KeyValue>>,
    random: Random,
    commands: u64,
    pub acknowledged: u64,
}

enum KeyCommand {
    Read,
    Change(KeyValue),
}

impl Ledger {
    pub fn new(seed: u64) -> Self {
        let possible = vec![vec![None]; KEYS];
        Self { possible, random: Random(seed), commands: 0, acknowledged: 0 }
    }

    /// Sets, deletes and reads keys. Panics if a value is lost or outdated.
    ///
    /// Errors: the connection has ended.
    pub fn run_batch(&mut self, connection: &mut Connection) -> io::Result<()> {
        let (first, mut requests) = (self.random.index(KEYS), String::new());
        let keys = (first..first + BATCH).map(|key| key % KEYS);
        let batch: Vec<_> = keys.map(|key| (key, self.add_command(key, &mut requests))).collect();
        connection.try_send(requests)?;
        for (key, command) in batch {
            match (command, read_reply(connection)?) {
                (_, None) => {}
                (KeyCommand::Change(value), Some(_)) => {
                    self.possible[key] = vec![value];
                    self.acknowledged += 1;
                }
                (KeyCommand::Read, Some(found)) => {
                    let possible = &self.possible[key];
                    assert!(possible.contains(&found), "key{key} is {found:?}, not {possible:?}");
                }
            }
        }
        Ok(())
    }

    fn add_command(&mut self, key: usize, requests: &mut String) -> KeyCommand {
        self.commands += 1;
        let (request, value) = match self.random.below(4) {
            0 => {
                *requests += &format!("mg key{key} v\r\n");
                return KeyCommand::Read;
            }
            1 => (format!("md key{key}\r\n"), None),
            _ => (format!("ms key{key} 100\r\n{:0100}\r\n", self.commands), Some(self.commands)),
        };
        *requests += &request;
        self.possible[key].push(value);
        KeyCommand::Change(value)
    }

    /// Allows each key to be missing until it is changed again.
    pub fn allow_loss(&mut self) {
        self.possible.iter_mut().for_each(|possible| possible.push(None));
    }

    /// Reads all keys, and returns how many are missing. Panics if one has an outdated value.
    pub fn count_lost(&self, connection: &mut Connection) -> usize {
        connection.send((0..KEYS).map(|key| format!("mg key{key} v\r\n")).collect::<String>());
        let is_lost = |(key, possible): &(usize, &Vec<KeyValue>)| {
            let found = read_reply(connection).expect("the node runs").expect("no error");
            let is_known = possible.contains(&found);
            assert!(is_known || found.is_none(), "key{key} is {found:?}, not {possible:?}");
            !is_known
        };
        self.possible.iter().enumerate().filter(is_lost).count()
    }
}

/// Returns `None` for an error of the server.
fn read_reply(connection: &mut Connection) -> io::Result<Option<KeyValue>> {
    Ok(match connection.try_receive_line()?.as_str() {
        "HD" | "NF" | "EN" => Some(None),
        "VA 100" => Some(Some(connection.try_receive_line()?.parse().expect("a number"))),
        error if error.starts_with("SERVER_ERROR") => None,
        other => panic!("the reply is {other}"),
    })
}
