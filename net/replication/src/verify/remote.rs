//! Both ends of a comparison's connection: [`RemoteNode`] sends the requests, and [`serve`] answers
//! them. Both block on their stream.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use ringcache_engine::{
    Checksums, Cut, HashRange, HashSeed, KeyHash, KeyTrace, SlotDigests, SlotSet, SlotSpan,
};

use super::messages::{VerifyReply, VerifyRequest};
use super::{ComparedNode, List, NodePosition, VerifyError};
use crate::limits::{
    VERIFY_ANSWER_TIME_MAX, VERIFY_KEYS_PER_FRAME, VERIFY_LIST_RECORDS_MAX,
    VERIFY_TRACES_PER_FRAME, VERIFY_WORKING_EVERY,
};
use crate::wire::frame::FrameKind;
use crate::wire::stream::FrameStream;

/// The other node in a comparison, over a connection whose handshake is complete.
pub struct RemoteNode<S> {
    frames: FrameStream<S>,
    /// How long the other node may work on one answer.
    answer_time_max: Duration,
    /// How often this node reports that it is still working.
    working_every: Duration,
}

impl<S: Read + Write> RemoteNode<S> {
    /// Creates the remote side on a new connection.
    pub fn new(stream: S) -> Self {
        let (answer_time_max, working_every) = (VERIFY_ANSWER_TIME_MAX, VERIFY_WORKING_EVERY);
        Self { frames: FrameStream::new(stream), answer_time_max, working_every }
    }

    /// Limits how long the other node may work on one answer. The default is an hour.
    pub fn answered_within(self, answer_time_max: Duration) -> Self {
        Self { answer_time_max, ..self }
    }

    /// Sends the reason why requests are not answered.
    pub fn refuse(&mut self, why: &str) -> Result<(), VerifyError> {
        Ok(self
            .frames
            .send(FrameKind::VerifyReply, &VerifyReply::Failed(why.to_owned()).to_bytes())?)
    }

    /// Returns the payload of the next frame, or `None` if the other node has closed the connection
    /// after a complete frame.
    fn receive(&mut self, kind: FrameKind) -> Result<Option<Vec<u8>>, VerifyError> {
        match self.frames.receive::<VerifyError>()? {
            Some((found, _)) if found != kind => Err(VerifyError::Unexpected),
            frame => Ok(frame.map(|(_, payload)| payload)),
        }
    }

    fn send_request(&mut self, request: &VerifyRequest) -> Result<(), VerifyError> {
        Ok(self.frames.send(FrameKind::VerifyRequest, &request.to_bytes())?)
    }

    /// Returns the next part of an answer, except for [`VerifyReply::Working`].
    fn receive_reply(&mut self) -> Result<VerifyReply, VerifyError> {
        let started = Instant::now();
        loop {
            let closed = || {
                io::Error::new(io::ErrorKind::UnexpectedEof, "the other node closed the connection")
            };
            match VerifyReply::parse(&self.receive(FrameKind::VerifyReply)?.ok_or_else(closed)?)? {
                VerifyReply::Working if started.elapsed() > self.answer_time_max => {
                    return Err(VerifyError::Endless);
                }
                VerifyReply::Working => {}
                VerifyReply::Failed(reason) => return Err(VerifyError::Refused(reason)),
                reply => return Ok(reply),
            }
        }
    }

    fn request_digests(&mut self, request: &VerifyRequest) -> Result<SlotDigests, VerifyError> {
        self.send_request(request)?;
        let VerifyReply::Digests(reply) = self.receive_reply()? else {
            return Err(VerifyError::Unexpected);
        };
        Ok(reply.into_iter().collect())
    }

    fn send_digests(&mut self, digests: &SlotDigests) -> Result<(), VerifyError> {
        let reply = VerifyReply::Digests(digests.iter().map(|(_, digest)| digest).collect());
        Ok(self.frames.send(FrameKind::VerifyReply, &reply.to_bytes())?)
    }

    /// Receives the rest of a list of records. Returns false if it would be too long.
    fn records(&mut self, all: &mut List) -> Result<bool, VerifyError> {
        loop {
            match self.receive_reply()? {
                VerifyReply::Records(records) if all.len() <= VERIFY_LIST_RECORDS_MAX => {
                    all.extend(records)
                }
                VerifyReply::Done => return Ok(true),
                VerifyReply::TooMany => return Ok(false),
                _ => return Err(VerifyError::Unexpected),
            }
        }
    }
}

impl<S: Read + Write + Send> ComparedNode for RemoteNode<S> {
    fn position(&mut self) -> Result<NodePosition, VerifyError> {
        self.send_request(&VerifyRequest::Position)?;
        match self.receive_reply()? {
            VerifyReply::Position(position) => Ok(position),
            _ => Err(VerifyError::Unexpected),
        }
    }

    fn digests(
        &mut self,
        cut: &Cut,
        _: super::ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError> {
        self.request_digests(&VerifyRequest::Digests(cut.seed(), cut.positions().to_vec()))
    }

    fn digests_of(
        &mut self,
        slots: SlotSpan,
        checksums: Checksums,
        cut: &Cut,
        _: super::ProgressCallback<'_>,
    ) -> Result<SlotDigests, VerifyError> {
        let positions = cut.positions().to_vec();
        self.request_digests(&VerifyRequest::DigestsOf(slots, checksums, cut.seed(), positions))
    }

    fn list(
        &mut self,
        slots: &SlotSet,
        range: HashRange,
        _: super::ProgressCallback<'_>,
    ) -> Result<Option<List>, VerifyError> {
        self.send_request(&VerifyRequest::List(slots.clone(), range))?;
        let mut all = Vec::new();
        Ok(self.records(&mut all)?.then_some(all))
    }

    fn read_keys(
        &mut self,
        hashes: &[KeyHash],
        _: super::ProgressCallback<'_>,
    ) -> Result<List, VerifyError> {
        let mut all = Vec::new();
        for chunk in hashes.chunks(VERIFY_KEYS_PER_FRAME) {
            self.send_request(&VerifyRequest::ReadKeys(chunk.to_vec()))?;
            self.records(&mut all)?;
        }
        Ok(all)
    }

    fn resend(
        &mut self,
        seed: HashSeed,
        traces: &[KeyTrace],
        _: super::ProgressCallback<'_>,
    ) -> Result<(), VerifyError> {
        for chunk in traces.chunks(VERIFY_TRACES_PER_FRAME) {
            self.send_request(&VerifyRequest::Resend(seed, chunk.to_vec()))?;
            self.records(&mut Vec::new())?;
        }
        Ok(())
    }
}

/// Answers the requests of another node until it disconnects.
pub fn serve<S: Read + Write>(
    remote: &mut RemoteNode<S>,
    here: &mut dyn ComparedNode,
) -> Result<(), VerifyError> {
    while let Some(payload) = remote.receive(FrameKind::VerifyRequest)? {
        let request = VerifyRequest::parse(&payload)?;
        if let Err(error) = answer(request, remote, here) {
            remote.refuse(&error.to_string())?;
            return Err(error);
        }
    }
    Ok(())
}

fn answer<S: Read + Write>(
    request: VerifyRequest,
    remote: &mut RemoteNode<S>,
    here: &mut dyn ComparedNode,
) -> Result<(), VerifyError> {
    let mut last_sent = Instant::now();
    let mut working = |_| {
        if last_sent.elapsed() >= remote.working_every {
            last_sent = Instant::now();
            remote.frames.send(FrameKind::VerifyReply, &VerifyReply::Working.to_bytes())?;
        }
        Ok(())
    };
    let records = match request {
        VerifyRequest::Position => {
            let position = VerifyReply::Position(here.position()?);
            return Ok(remote.frames.send(FrameKind::VerifyReply, &position.to_bytes())?);
        }
        VerifyRequest::Digests(seed, positions) => {
            let digests = here.digests(&Cut::at(seed, positions), &mut working)?;
            return remote.send_digests(&digests);
        }
        VerifyRequest::DigestsOf(slots, checksums, seed, positions) => {
            let cut = Cut::at(seed, positions);
            let digests = here.digests_of(slots, checksums, &cut, &mut working)?;
            return remote.send_digests(&digests);
        }
        VerifyRequest::List(slots, range) => match here.list(&slots, range, &mut working)? {
            Some(records) => records,
            None => {
                return Ok(remote
                    .frames
                    .send(FrameKind::VerifyReply, &VerifyReply::TooMany.to_bytes())?);
            }
        },
        VerifyRequest::ReadKeys(hashes) => here.read_keys(&hashes, &mut working)?,
        VerifyRequest::Resend(seed, traces) => {
            here.resend(seed, &traces, &mut working).map(|()| Vec::new())?
        }
    };
    for chunk in records.chunks(VERIFY_KEYS_PER_FRAME) {
        remote
            .frames
            .send(FrameKind::VerifyReply, &VerifyReply::Records(chunk.to_vec()).to_bytes())?;
    }
    Ok(remote.frames.send(FrameKind::VerifyReply, &VerifyReply::Done.to_bytes())?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::thread;
    use std::time::Duration;

    use ringcache_engine::{Cut, HashRange, HashSeed, KeyHash, KeyTrace, SlotDigests, SlotSet};

    use super::super::{ComparedNode, List, NodePosition, ProgressCallback, VerifyError, messages};
    use super::{RemoteNode, serve};
    use crate::wire::frame::FrameKind;

    /// A node that needs three steps for each answer.
    struct Slow;

    fn work(on_progress: ProgressCallback<'_>) -> Result<(), VerifyError> {
        (0..3).try_for_each(|_| on_progress(0))
    }

    impl ComparedNode for Slow {
        fn position(&mut self) -> Result<NodePosition, VerifyError> {
            Ok(NodePosition::default())
        }

        fn digests(
            &mut self,
            _: &Cut,
            on_progress: ProgressCallback<'_>,
        ) -> Result<SlotDigests, VerifyError> {
            work(on_progress).map(|()| SlotDigests::default())
        }

        fn list(
            &mut self,
            _: &SlotSet,
            _: HashRange,
            on_progress: ProgressCallback<'_>,
        ) -> Result<Option<List>, VerifyError> {
            work(on_progress).map(|()| None)
        }

        fn read_keys(
            &mut self,
            _: &[KeyHash],
            on_progress: ProgressCallback<'_>,
        ) -> Result<List, VerifyError> {
            work(on_progress).map(|()| List::new())
        }

        fn resend(
            &mut self,
            _: HashSeed,
            _: &[KeyTrace],
            on_progress: ProgressCallback<'_>,
        ) -> Result<(), VerifyError> {
            work(on_progress)
        }
    }

    fn connected_pair() -> [RemoteNode<UnixStream>; 2] {
        let (one, other) = UnixStream::pair().expect("descriptors");
        [one, other]
            .map(|stream| RemoteNode { working_every: Duration::ZERO, ..RemoteNode::new(stream) })
    }

    /// Goal: a node that works on a long answer does not cause a timeout.
    #[test]
    fn a_working_node_reports_progress_for_every_request() {
        let [mut client, mut server] = connected_pair();
        let serving = thread::spawn(move || serve(&mut server, &mut Slow));
        let requests = [
            messages::VerifyRequest::Digests(HashSeed::own(), Cut::never().positions().to_vec()),
            messages::VerifyRequest::List(SlotSet::default(), HashRange::WHOLE),
            messages::VerifyRequest::ReadKeys(Vec::new()),
            messages::VerifyRequest::Resend(HashSeed::own(), Vec::new()),
        ];
        for request in requests {
            client.send_request(&request).expect("the connection is open");
            for part in 0..4 {
                let payload =
                    client.receive(FrameKind::VerifyReply).expect("a frame").expect("not closed");
                let reply = messages::VerifyReply::parse(&payload).expect("an answer");
                assert_eq!(
                    reply == messages::VerifyReply::Working,
                    part < 3,
                    "{request:?}, part {part}: {reply:?}"
                );
            }
        }
        drop(client);
        assert!(serving.join().expect("it does not panic").is_ok());
    }

    #[test]
    fn a_node_that_never_answers_causes_a_timeout() {
        let [client, mut server] = connected_pair();
        let mut client = RemoteNode { answer_time_max: Duration::ZERO, ..client };
        server
            .frames
            .send(FrameKind::VerifyReply, &messages::VerifyReply::Working.to_bytes())
            .expect("the connection is open");
        assert!(matches!(
            client.read_keys(&[KeyHash(1)], &mut |_| Ok(())),
            Err(VerifyError::Endless)
        ));
    }
}
