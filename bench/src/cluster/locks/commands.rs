//! The commands for one lock, in the meta and the classic protocol.

use std::io;

use ringcache_test_support::server::{Connection, ServerAddress};
use ringcache_test_support::writers::client::REPLY_TIME_MAX;

/// Why a command did not succeed.
#[derive(Debug, PartialEq, Eq)]
pub enum LockFailure {
    /// The lock is taken, lost or absent.
    Refused,
    /// The node did not answer, or answered with `SERVER_ERROR`.
    InDoubt,
    /// No node may send this reply.
    Unexpected(String),
}

impl From<io::Error> for LockFailure {
    fn from(_: io::Error) -> Self {
        Self::InDoubt
    }
}

/// A connection to one node for one lock. It reconnects at the next command after a failure.
pub struct LockConnection {
    /// Whether it sends meta commands.
    pub is_meta: bool,
    target: ServerAddress,
    key: String,
    stream: Option<Connection>,
}

impl LockConnection {
    /// Does not connect yet.
    pub fn new(target: ServerAddress, key: String) -> Self {
        Self { is_meta: true, target, key, stream: None }
    }

    /// Returns the token, which only the reply to a meta command has.
    pub fn acquire(&mut self, owner: &str, ttl: u32) -> Result<Option<u64>, LockFailure> {
        let (key, bytes) = (&self.key, owner.len());
        if self.is_meta {
            let reply =
                self.ask(&format!("ms {key} {bytes} ME T{ttl} c\r\n{owner}"), "HD", &["NS"]);
            return last_number(&reply?).map(Some);
        }
        let request = format!("add {key} 0 {ttl} {bytes}\r\n{owner}");
        self.ask(&request, "STORED", &["NOT_STORED"]).map(|_| None)
    }

    /// The token of the lock, if `owner` has it.
    pub fn token_of(&mut self, owner: &str) -> Result<u64, LockFailure> {
        let header = match self.is_meta {
            true => self.ask(&format!("mg {} v c", self.key), "VA", &["EN"])?,
            false => self.ask(&format!("gets {}", self.key), "VALUE", &["END"])?,
        };
        let value = self.read_line()?;
        if !self.is_meta && self.read_line()? != "END" {
            return Err(LockFailure::Unexpected(format!("no END after {header}")));
        }
        if value == owner { last_number(&header) } else { Err(LockFailure::Refused) }
    }

    pub fn renew(&mut self, owner: &str, token: u64, ttl: u32) -> Result<(), LockFailure> {
        if !self.is_meta {
            return self.compare_and_set(owner, token, ttl.into());
        }
        let request = format!("ms {} {} C{token} T{ttl}\r\n{owner}", self.key, owner.len());
        self.ask(&request, "HD", &["EX", "NF"]).map(drop)
    }

    pub fn release(&mut self, owner: &str, token: u64) -> Result<(), LockFailure> {
        if !self.is_meta {
            return self.compare_and_set(owner, token, -1);
        }
        self.ask(&format!("md {} C{token}", self.key), "HD", &["EX", "NF"]).map(drop)
    }

    /// Waits up to a second for the lock to be free.
    pub fn wait(&mut self) -> Result<(), LockFailure> {
        self.ask(&format!("mg {} Lwait", self.key), "EN", &["HD"]).map(drop)
    }

    fn compare_and_set(&mut self, owner: &str, token: u64, ttl: i64) -> Result<(), LockFailure> {
        let request = format!("cas {} 0 {ttl} {} {token}\r\n{owner}", self.key, owner.len());
        self.ask(&request, "STORED", &["EXISTS", "NOT_FOUND"]).map(drop)
    }

    /// Returns the first line of the reply if its first word is `success`.
    fn ask(
        &mut self,
        request: &str,
        success: &str,
        refusals: &[&str],
    ) -> Result<String, LockFailure> {
        let mut stream = self.stream.take().map_or_else(|| self.connect(), Ok)?;
        stream.try_send(format!("{request}\r\n"))?;
        self.stream = Some(stream);
        let line = self.read_line()?;
        match line.split(' ').next().unwrap_or_default() {
            code if code == success => Ok(line),
            code if refusals.contains(&code) => Err(LockFailure::Refused),
            "SERVER_ERROR" => Err(LockFailure::InDoubt),
            _ => {
                self.stream = None;
                Err(LockFailure::Unexpected(format!("the reply to {request:?} is {line:?}")))
            }
        }
    }

    fn connect(&self) -> Result<Connection, LockFailure> {
        let connection = Connection::open(&self.target).map_err(|_| LockFailure::InDoubt)?;
        connection.set_timeouts(REPLY_TIME_MAX);
        Ok(connection)
    }

    fn read_line(&mut self) -> Result<String, LockFailure> {
        let mut stream = self.stream.take().ok_or(LockFailure::InDoubt)?;
        let line = stream.try_receive_line()?;
        self.stream = Some(stream);
        Ok(line)
    }
}

/// The CAS unique at the end of a reply's first line.
fn last_number(line: &str) -> Result<u64, LockFailure> {
    let word = line.rsplit(' ').next().unwrap_or_default();
    let number = word.trim_start_matches('c').parse();
    number.map_err(|_| LockFailure::Unexpected(format!("{line:?} has no token")))
}
