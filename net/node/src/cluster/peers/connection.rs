//! Both ends of one connection for messages. They travel in one direction; the only answer is the
//! refusal of a format, after which the connection ends.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use ringcache_cluster::{DecodeError, Envelope, FormatRange, MESSAGE_HEAD_BYTES, REFUSAL_BYTES};

use super::stream::MessageStream;
use crate::peer::PeerStream;

/// The receiver closes its connection after this time without a message.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A refusal precedes the end of its connection, so it has arrived when a send fails.
const REFUSAL_TIME_MAX: Duration = Duration::from_millis(1);
/// A receiver that refuses the first message of a connection closes it within this time.
const TRIAL_TIME: Duration = Duration::from_secs(10);
/// The first release with clusters reads only this format, and refuses others without an answer.
const SILENT_FORMAT: u16 = 2;
/// Connections in a row that must end during their trial time to count as such a refusal.
const SILENT_REFUSALS_MIN: u32 = 3;

/// One of two nodes cannot read the messages of the other. The text names the upgrade step.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct FormatConflict(String);

/// Encoded messages, and their newest format.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MessageFrame {
    pub format: u16,
    pub bytes: Vec<u8>,
}

/// The sending end, which connects when necessary.
#[derive(Default)]
pub(super) struct MessageSender {
    /// The connection, and when it was opened.
    open: Option<(MessageStream, Instant)>,
    /// Connections in a row that have ended during their trial time.
    ended_early: u32,
}

impl MessageSender {
    /// Errors: there is no connection; it has broken; the other node has refused the format.
    pub async fn send(
        &mut self,
        frame: &MessageFrame,
        dial: impl Future<Output = io::Result<PeerStream>>,
    ) -> io::Result<()> {
        let (mut stream, opened) = match self.open.take() {
            Some(open) => open,
            None => {
                let stream = dial.await.inspect_err(|_| self.ended_early = 0)?;
                (MessageStream::new(stream)?, Instant::now())
            }
        };
        let Err(error) = stream.send(&frame.bytes).await else {
            self.open = Some((stream, opened));
            return Ok(());
        };
        let is_closed = matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
        let is_early = is_closed && opened.elapsed() < TRIAL_TIME;
        self.ended_early = if is_early { self.ended_early.saturating_add(1) } else { 0 };
        let silent = FormatRange { oldest: SILENT_FORMAT, newest: SILENT_FORMAT };
        let (readable, doubt) = match read_refusal(&mut stream).await {
            Some(readable) => (readable, ""),
            None if self.ended_early >= SILENT_REFUSALS_MIN => {
                (silent, "it closes every connection, probably because ")
            }
            None => return Err(error),
        };
        let Err(mismatch) = readable.check(frame.format) else { return Err(error) };
        let formats = mismatch.explain("the other node");
        Err(conflict(format!("{doubt}this node writes cluster {formats}")))
    }

    /// Whether the connection has lasted for long enough to show that the format is accepted.
    pub fn has_passed_trial(&self) -> bool {
        self.open.as_ref().is_some_and(|(_, opened)| opened.elapsed() >= TRIAL_TIME)
    }
}

async fn read_refusal(stream: &mut MessageStream) -> Option<FormatRange> {
    let refusal = stream.peek(REFUSAL_BYTES, REFUSAL_TIME_MAX).await.ok()??;
    FormatRange::decode_refusal(refusal.try_into().ok()?).ok()
}

fn conflict(text: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, FormatConflict(text))
}

/// Passes the messages on a connection to `take`, until the other end closes it or `take` returns
/// false.
///
/// Errors: the connection breaks or is silent for too long; the bytes are not valid messages; their
/// format is not one of `formats`, which the other node is told.
pub async fn receive<F: Future<Output = bool>>(
    stream: PeerStream,
    formats: FormatRange,
    mut take: impl FnMut(Envelope) -> F,
) -> io::Result<()> {
    let mut stream = MessageStream::new(stream)?;
    let error = loop {
        let Some(head) = stream.peek(MESSAGE_HEAD_BYTES, SILENCE_MAX).await? else { return Ok(()) };
        let head = head.first_chunk().expect("it has the length of a head");
        let length = match Envelope::frame_bytes(head, formats) {
            Ok(length) => length,
            Err(error) => break error,
        };
        let frame = stream.peek(length, SILENCE_MAX).await?.ok_or(ErrorKind::UnexpectedEof)?;
        let envelope = match Envelope::decode(frame, formats) {
            Ok(envelope) => envelope,
            Err(error) => break error,
        };
        stream.consume(length);
        if !take(envelope).await {
            return Ok(());
        }
    };
    let DecodeError::Format(mismatch) = error else {
        return Err(io::Error::new(ErrorKind::InvalidData, error));
    };
    // If the other node has disconnected, it gets the refusal on its next connection.
    let _ = stream.send(&formats.encode_refusal()).await;
    Err(conflict(format!("the other node writes cluster {}", mismatch.explain("this node"))))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpListener;
    use std::sync::mpsc;
    use std::thread;

    use ringcache_cluster::ClusterMessage;
    use ringcache_replication::wire::greeting::{Hello, Purpose};

    use super::super::new_runtime;
    use super::*;
    use crate::peer::credentials::Credentials;

    fn hello(node: u128) -> Hello {
        let (purpose, nonce) = (Purpose::Cluster, [0; 32]);
        Hello { node, incarnation: 0, number: 0, purpose, shards: 1, shard: 0, nonce }
    }

    /// Sends messages in `format` to a node that calls `serve` for each connection. Returns the
    /// conflict that the sender reports.
    fn conflict_with(format: u16, serve: impl Fn(PeerStream) + Send + 'static) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound").to_string();
        let credentials = || Credentials::read(None, None).expect("it reads no file");
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                serve(PeerStream::accept(socket, hello(1), &credentials()).expect("a node").0);
            }
        });
        let bytes =
            Envelope::new(format, "a:1".into(), ClusterMessage::Activities(vec![])).encode();
        let (frame, mut sender) = (MessageFrame { format, bytes }, MessageSender::default());
        let dial = async || Ok(PeerStream::dial(&address, hello(2), &credentials())?.0);
        let runtime = new_runtime().expect("there are descriptors");
        let mut errors = (0..30_000).filter_map(|_| {
            thread::sleep(Duration::from_millis(1));
            runtime.block_on(sender.send(&frame, dial())).err()?.downcast::<FormatConflict>().ok()
        });
        errors.next().expect("the sender notices the conflict").0
    }

    #[test]
    fn both_ends_name_both_formats() {
        for (written, read, step) in [(3, 2, "upgrade the other node"), (2, 3, "first upgrade all")]
        {
            let (report, reported) = mpsc::channel();
            let sent = conflict_with(written, move |stream| {
                let formats = FormatRange { oldest: read, newest: read };
                let runtime = new_runtime().expect("there are descriptors");
                let _ = report.send(runtime.block_on(receive(stream, formats, |_| async { true })));
            });
            let received = reported.recv().expect("a connection").expect_err("a refusal");
            let both = |reader| format!("format {written}, but {reader} reads only format {read}");
            assert!(sent.contains(&both("the other node")) && sent.contains(step), "{sent}");
            assert!(received.to_string().contains(&both("this node")), "{received}");
        }
    }

    #[test]
    fn a_receiver_that_only_closes_is_taken_for_the_first_release() {
        let sent = conflict_with(3, |mut stream| _ = stream.read(&mut [0]));
        assert!(sent.contains("format 3") && sent.contains("only format 2: upgrade"), "{sent}");
    }
}
