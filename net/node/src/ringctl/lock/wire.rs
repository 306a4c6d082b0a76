//! Lock requests and their replies in the meta protocol.

use std::io::{self, BufRead, ErrorKind, Read};

use ringcache_protocol::client::{MetaCode, MetaReply, MetaRequest, ServerStats};

use super::owner::{LockReply, LockRequest};

/// The longest line or value that is read. Settings may have paths.
const REPLY_BYTES_MAX: u64 = 8192;

/// One lock, as this process asks for it.
pub struct WantedLock {
    pub key: Vec<u8>,
    pub owner: String,
    pub ttl: u32,
}

impl WantedLock {
    /// Whether a server accepts a key of this length.
    pub fn has_valid_key(&self) -> bool {
        MetaRequest::is_valid_key(&self.key)
    }

    /// The bytes of a request.
    pub fn encode(&self, request: LockRequest) -> Vec<u8> {
        let (Self { key, owner, ttl }, mut bytes) = (self, Vec::new());
        let store = |mode| (b"ms ", Some(owner.len()), format!(" {mode} T{ttl} c\r\n{owner}"));
        let (name, value_bytes, rest) = match request {
            LockRequest::Acquire => store("ME".to_owned()),
            LockRequest::Renew(token) => store(format!("C{token}")),
            LockRequest::Look => (b"mg ", None, " v c".into()),
            LockRequest::Wait => (b"mg ", None, " v c Lwait".into()),
            LockRequest::Release(token) => (b"md ", None, format!(" C{token}")),
        };
        MetaRequest { name, key, value_bytes }.append_to(&mut bytes);
        [&bytes, rest.as_bytes(), b"\r\n"].concat()
    }

    /// Reads the reply to a request. After an error, the connection must be closed.
    pub fn read_reply(
        &self,
        request: LockRequest,
        input: &mut impl BufRead,
    ) -> io::Result<LockReply> {
        use LockRequest::{Acquire, Look, Release, Renew, Wait};
        let line = read_line(input)?;
        let unexpected = || io::Error::other(line.clone());
        let reply = MetaReply::parse(line.as_bytes());
        let token = reply.number(b'c');
        Ok(match (request, reply.code) {
            (Acquire | Renew(_), MetaCode::Done) => LockReply::Owned(token.ok_or_else(unexpected)?),
            (Release(_), MetaCode::Done) | (Look | Wait, MetaCode::Miss) => LockReply::Free,
            (
                Acquire | Renew(_) | Release(_),
                MetaCode::NotStored | MetaCode::Exists | MetaCode::NotFound,
            ) => LockReply::Refused,
            (Look | Wait, MetaCode::Value(length)) if u64::from(length) <= REPLY_BYTES_MAX => {
                let mut value = vec![0; length as usize];
                input.read_exact(&mut value)?;
                read_line(input)?;
                match value == self.owner.as_bytes() {
                    true => LockReply::Owned(token.ok_or_else(unexpected)?),
                    false => LockReply::HeldBy(value),
                }
            }
            _ if line.starts_with("CLIENT_ERROR") => LockReply::Invalid(line.clone()),
            _ => return Err(unexpected()),
        })
    }
}

/// The part of `stats settings` that is about locks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LockSettings {
    /// `None`: the server has no such setting. Empty: locks are off.
    pub prefixes: Option<Vec<Vec<u8>>>,
    pub ttl_max: u32,
}

impl LockSettings {
    /// Reads the reply to `stats settings`.
    pub fn read(input: &mut impl BufRead) -> io::Result<Self> {
        let mut settings = ServerStats::default();
        for _ in 0..ServerStats::LINES_MAX {
            let line = read_line(input)?;
            if line == "END" {
                let ttl_max = settings.number("lock_ttl_max").unwrap_or(0) as u32;
                return Ok(Self { prefixes: settings.lock_prefixes(), ttl_max });
            }
            if !settings.add_line(line.as_bytes()) {
                return Err(io::Error::other(line));
            }
        }
        Err(io::Error::other("the reply to `stats settings` does not end"))
    }

    /// Whether this key is a lock.
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().flatten().any(|prefix| key.starts_with(prefix))
    }
}

/// Reads a line without its end.
pub fn read_line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    input.take(REPLY_BYTES_MAX).read_until(b'\n', &mut line)?;
    let line = line.strip_suffix(b"\r\n").ok_or(ErrorKind::UnexpectedEof)?;
    Ok(String::from_utf8_lossy(line).into_owned())
}

#[cfg(test)]
mod tests {
    use super::LockRequest::{Acquire, Look, Release, Renew};
    use super::*;

    #[test]
    fn only_complete_replies_to_the_request_count() {
        let lock = WantedLock { key: b"lock:a b".into(), owner: "me".into(), ttl: 5 };
        assert_eq!(lock.encode(Renew(7)), b"ms bG9jazphIGI= 2 b C7 T5 c\r\nme\r\n");
        for (request, reply, expected) in [
            (Acquire, "HD c7\r\n", Some(LockReply::Owned(7))),
            (Acquire, "HD c7", None),
            (Acquire, "HD\r\n", None),
            (Acquire, "VA 2 c7\r\nme\r\n", None),
            (Renew(7), "SERVER_ERROR in doubt\r\n", None),
            (Look, "VA 2 c7\r\nme\r\n", Some(LockReply::Owned(7))),
            (Look, "VA 4 c7\r\nme\r\n\r\n", Some(LockReply::HeldBy(b"me\r\n".into()))),
            (Look, "VA 99999999999 c7\r\n", None),
            (Release(7), "EX\r\n", Some(LockReply::Refused)),
        ] {
            assert_eq!(lock.read_reply(request, &mut reply.as_bytes()).ok(), expected, "{reply}");
        }
    }
}
