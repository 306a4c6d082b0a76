//! The connection to one of several servers. Each new connection first checks that its server
//! treats the key as a lock.

use std::io::{self, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringcache_monitor::key_text::{escape, readable};
use ringcache_node::files;
use ringcache_node::peer::{names, server_name};
use ringcache_replication::credential_text::visible_password;
use ringcache_uring::sys;
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use super::owner::{LockReply, LockRequest, LockService};
use super::wire::{LockSettings, WantedLock, read_line};
use crate::connection::ByteStream;
use crate::error::RequestError;
use crate::locks::LOCKS_ARE_OFF;

/// The timeout of the first connection to each server.
const OPEN_TIME_MAX: Duration = Duration::from_secs(3);
const LOGIN_BYTES_MAX: u64 = 4096;
const UNAUTHENTICATED: &str = "CLIENT_ERROR unauthenticated";

/// What a client needs to be admitted.
pub struct ClientAccess {
    tls: Option<Arc<ClientConfig>>,
    /// The command that logs in.
    login: Option<Vec<u8>>,
}

impl ClientAccess {
    /// Reads the file of `--login`.
    pub fn read(
        tls: Option<Arc<ClientConfig>>,
        login: Option<&Path>,
    ) -> Result<Self, RequestError> {
        let read = |path: &Path| -> Result<_, RequestError> {
            let invalid = |why| RequestError::Usage(format!("--login {}: {why}", path.display()));
            let file = files::read(path, LOGIN_BYTES_MAX).map_err(|it| invalid(it.to_string()))?;
            let mut pair = visible_password(&file).unwrap_or_default();
            let colon = pair.iter_mut().find(|byte| **byte == b':');
            *colon.ok_or_else(|| invalid("expected one line with user:password".into()))? = b' ';
            Ok([format!("set login 0 0 {}\r\n", pair.len()).as_bytes(), &pair, b"\r\n"].concat())
        };
        Ok(Self { tls, login: login.map(read).transpose()? })
    }

    /// Connects, logs in, and reads the settings of a server that has locks.
    fn connect(&self, address: &str, timeout: Duration) -> io::Result<(ServerLink, LockSettings)> {
        let mut link = ServerLink::open(address, self.tls.as_ref(), timeout)?;
        let settings = match (link.settings(), &self.login) {
            // Only on demand, because a server without -Y would store the password as a value.
            (Err(error), Some(login)) if error.to_string() == UNAUTHENTICATED => {
                link.send(login)?;
                match read_line(&mut link.stream)? {
                    reply if reply == "STORED" => link.settings()?,
                    reply => return Err(io::Error::other(format!("--login is refused: {reply}"))),
                }
            }
            (settings, _) => settings.map_err(|error| self.advise(error))?,
        };
        match settings.prefixes.as_deref() {
            None => Err(io::Error::other(
                "this server has no locks: they need a current ringcached with --cluster and \
                 --lock-prefix, which has joined its cluster",
            )),
            Some([]) => Err(io::Error::other(LOCKS_ARE_OFF)),
            Some(_) => Ok((link, settings)),
        }
    }

    /// Adds the likely remedy to an error of the first request.
    fn advise(&self, error: io::Error) -> io::Error {
        let advice = match error.kind() {
            _ if error.to_string() == UNAUTHENTICATED => "pass --login FILE",
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset if self.tls.is_none() => {
                "it must be a client port with the text protocol; for TLS, pass --tls-ca without \
                 --host"
            }
            ErrorKind::UnexpectedEof
            | ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::InvalidData => {
                "check that the port has TLS, and --tls-ca, --tls-cert and --tls-key"
            }
            _ => return error,
        };
        io::Error::other(format!("{}; {advice}", describe(&error)))
    }
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "no reply in time".to_owned(),
        ErrorKind::UnexpectedEof => "the connection ended without a reply".to_owned(),
        _ => error.to_string(),
    }
}

struct ServerLink {
    socket: TcpStream,
    stream: BufReader<Box<dyn ByteStream + Send>>,
}

impl ServerLink {
    fn open(address: &str, tls: Option<&Arc<ClientConfig>>, timeout: Duration) -> io::Result<Self> {
        let mut socket = Err(io::Error::other("the host name has no address"));
        for resolved in names::resolve(address)? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&resolved, timeout));
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let stream: Box<dyn ByteStream + Send> = match tls {
            None => Box::new(socket.try_clone()?),
            Some(config) => {
                let session = ClientConnection::new(Arc::clone(config), server_name(address)?);
                Box::new(StreamOwned::new(session.map_err(io::Error::other)?, socket.try_clone()?))
            }
        };
        Ok(Self { socket, stream: BufReader::new(stream) })
    }

    fn settings(&mut self) -> io::Result<LockSettings> {
        self.send(b"stats settings\r\n")?;
        LockSettings::read(&mut self.stream)
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)?;
        self.stream.get_mut().flush()
    }
}

/// The servers for one lock.
pub struct ServerList {
    /// The first one is in use.
    addresses: Vec<String>,
    access: ClientAccess,
    lock: WantedLock,
    link: Option<ServerLink>,
}

impl ServerList {
    /// Connects to the first server that has locks, and completes the key with its prefix.
    ///
    /// Errors: there is no such server; the key or the time to live is too long.
    pub fn open(
        mut addresses: Vec<String>,
        access: ClientAccess,
        mut lock: WantedLock,
    ) -> Result<Self, RequestError> {
        let mut errors: Vec<(String, String)> = Vec::new();
        let (link, settings) = loop {
            if errors.len() == addresses.len() {
                let alike = errors.chunk_by(|one, next| one.1 == next.1).map(|alike| {
                    let names: Vec<_> = alike.iter().map(|(address, _)| &address[..]).collect();
                    format!("{}: {}", names.join(", "), alike[0].1)
                });
                return Err(RequestError::Failed(alike.collect::<Vec<_>>().join("; ")));
            }
            match access.connect(&addresses[0], OPEN_TIME_MAX) {
                Ok(connected) => break connected,
                Err(error) => errors.push((addresses[0].clone(), describe(&error))),
            }
            addresses.rotate_left(1);
        };
        if !settings.covers(&lock.key) {
            let first = settings.prefixes.iter().flatten().take(1).flatten();
            lock.key.splice(..0, first.copied());
        }
        if !lock.has_valid_key() {
            return Err(RequestError::Usage("NAME with its prefix is too long for a key".into()));
        }
        if lock.ttl > settings.ttl_max {
            return Err(RequestError::Usage(format!(
                "--ttl {} is above the cluster's lock-ttl-max of {} s: lower it, or run `ringctl \
                 cluster set lock-ttl-max`",
                lock.ttl, settings.ttl_max
            )));
        }
        Ok(Self { addresses, access, lock, link: Some(link) })
    }

    /// The key for messages.
    pub fn shown_key(&self) -> String {
        readable(&escape(&self.lock.key))
    }

    fn exchange(&mut self, request: LockRequest, timeout: Duration) -> io::Result<LockReply> {
        let mut link = match self.link.take() {
            Some(link) => link,
            None => match self.access.connect(&self.addresses[0], timeout)? {
                (link, settings) if settings.covers(&self.lock.key) => link,
                _ => return Err(io::Error::other("the key has no lock prefix of this server")),
            },
        };
        link.socket.set_read_timeout(Some(timeout))?;
        link.send(&self.lock.encode(request))?;
        let reply = self.lock.read_reply(request, &mut link.stream)?;
        self.link = Some(link);
        Ok(reply)
    }
}

impl LockService for ServerList {
    fn ask(&mut self, request: LockRequest, timeout: Duration) -> LockReply {
        // A server that refuses the connection has received nothing, so it leaves no doubt.
        let mut errors = Vec::new();
        while errors.len() < self.addresses.len() {
            let error = match self.exchange(request, timeout) {
                Ok(reply) => return reply,
                Err(error) => error,
            };
            errors.push(format!("{}: {}", self.addresses[0], describe(&error)));
            self.addresses.rotate_left(1);
            if error.kind() != ErrorKind::ConnectionRefused {
                break;
            }
        }
        LockReply::InDoubt(errors.pop().unwrap_or_default())
    }

    fn now(&self) -> Duration {
        sys::boot_time()
    }

    fn pause(&mut self, time: Duration) {
        thread::sleep(time);
    }
}
