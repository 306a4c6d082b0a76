//! A buffered connection for pipelined requests, which the cache and PostgreSQL clients share.

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::error::{Error, ErrorContext, Result};
use crate::tls::Stream;

const READ_BYTES: usize = 64 << 10;

/// A connection and its unparsed input. All errors are transient.
pub(crate) struct BufferedSocket {
    pub(crate) address: String,
    pub(crate) input: BytesMut,
    reader: ReadHalf<Box<dyn Stream>>,
    writer: WriteHalf<Box<dyn Stream>>,
}

impl BufferedSocket {
    pub(crate) fn new(address: &str, stream: Box<dyn Stream>) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        Self { address: address.to_owned(), input: BytesMut::new(), reader, writer }
    }

    /// Sends requests. Replies are buffered meanwhile, because a server stops reading while its
    /// replies are not read.
    pub(crate) async fn send(&mut self, requests: &[u8]) -> Result<()> {
        let Self { address, reader, writer, input } = self;
        let mut sending = std::pin::pin!(async {
            writer.write_all(requests).await?;
            writer.flush().await
        });
        loop {
            tokio::select! {
                biased;
                sent = &mut sending => return sent.or_retry(address),
                received = receive(reader, input, address) => received?,
            }
        }
    }

    /// Adds at least one byte to `input`. Cancel-safe.
    pub(crate) async fn receive(&mut self) -> Result<()> {
        receive(&mut self.reader, &mut self.input, &self.address).await
    }
}

async fn receive(
    reader: &mut ReadHalf<Box<dyn Stream>>,
    input: &mut BytesMut,
    address: &str,
) -> Result<()> {
    input.reserve(READ_BYTES);
    match reader.read_buf(input).await.or_retry(address)? {
        0 => Err(Error::transient(format!("{address} closed the connection"))),
        _ => Ok(()),
    }
}
