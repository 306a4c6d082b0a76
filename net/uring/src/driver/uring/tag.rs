//! The 64-bit user data of a request, which its completion returns.
//!
//! ```text
//!  63    60 59                        32 31                             0
//! +--------+----------------------------+--------------------------------+
//! | kind 4 | connection or index  (28)  | generation (32)                |
//! +--------+----------------------------+--------------------------------+
//! ```

use crate::connection::ConnectionId;

/// Identifies the request that a completion belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// Needs no handling: cancels, closes and wake-ups of other workers.
    Ignored,
    /// Accepting on the listener with this number.
    Accept(u32),
    /// Receiving for a connection.
    Receive(ConnectionId),
    /// Sending the replies at this index.
    Send(u32),
    /// Sending the bytes at this index without a copy, which completes twice.
    SendZeroCopy(u32),
    /// Another worker has woken this one.
    Woken,
    /// A thread without a ring has signalled the worker's eventfd.
    Event,
    /// Waking the worker with this number; completes only on failure.
    Wake(u16),
    /// The alarm has fired.
    Alarm,
    /// Receiving datagrams on the socket with this number.
    ReceiveDatagrams(u32),
    /// Sending the datagram at this index.
    SendDatagram(u32),
    /// Receiving the large value at this index.
    ReceiveValue(u32),
    /// The read or write of a flash file at this index.
    File(u32),
}

/// Upper bound (exclusive) of connection numbers and indexes.
pub const INDEXES_MAX: u32 = 1 << 28;

const KIND_SHIFT: u32 = 60;
const INDEX_SHIFT: u32 = 32;

impl Tag {
    /// Encodes the tag as user data.
    pub fn to_bits(self) -> u64 {
        let (kind, index, generation) = match self {
            Tag::Ignored => (0, 0, 0),
            Tag::Accept(listener) => (1, listener, 0),
            Tag::Receive(connection_id) => (2, connection_id.connection, connection_id.generation),
            Tag::Send(index) => (3, index, 0),
            Tag::Woken => (4, 0, 0),
            Tag::Event => (5, 0, 0),
            Tag::Wake(worker) => (6, u32::from(worker), 0),
            Tag::Alarm => (7, 0, 0),
            Tag::ReceiveDatagrams(socket) => (8, socket, 0),
            Tag::SendDatagram(index) => (9, index, 0),
            Tag::ReceiveValue(index) => (10, index, 0),
            Tag::SendZeroCopy(index) => (11, index, 0),
            Tag::File(index) => (12, index, 0),
        };
        debug_assert!(index < INDEXES_MAX, "an index fits into 28 bits");
        kind << KIND_SHIFT | u64::from(index) << INDEX_SHIFT | u64::from(generation)
    }

    /// Decodes the user data of a completion. Panics if [`Tag::to_bits`] did not create it.
    pub fn from_bits(bits: u64) -> Self {
        let index = (bits >> INDEX_SHIFT) as u32 & (INDEXES_MAX - 1);
        match bits >> KIND_SHIFT {
            0 => Tag::Ignored,
            1 => Tag::Accept(index),
            2 => Tag::Receive(ConnectionId { connection: index, generation: bits as u32 }),
            3 => Tag::Send(index),
            4 => Tag::Woken,
            5 => Tag::Event,
            6 => Tag::Wake(index as u16),
            7 => Tag::Alarm,
            8 => Tag::ReceiveDatagrams(index),
            9 => Tag::SendDatagram(index),
            10 => Tag::ReceiveValue(index),
            11 => Tag::SendZeroCopy(index),
            12 => Tag::File(index),
            kind => panic!("completion of unknown kind {kind}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{INDEXES_MAX, Tag};
    use crate::connection::ConnectionId;

    #[test]
    fn every_tag_survives_encoding() {
        let connection_id = ConnectionId { connection: INDEXES_MAX - 1, generation: u32::MAX };
        let tags = [
            Tag::Ignored,
            Tag::Accept(7),
            Tag::Receive(connection_id),
            Tag::Receive(ConnectionId { connection: 0, generation: 1 }),
            Tag::Send(INDEXES_MAX - 1),
            Tag::Woken,
            Tag::Event,
            Tag::Wake(255),
            Tag::Alarm,
            Tag::ReceiveDatagrams(2),
            Tag::SendDatagram(3),
            Tag::ReceiveValue(4),
            Tag::SendZeroCopy(5),
            Tag::File(6),
        ];
        for tag in tags {
            assert_eq!(Tag::from_bits(tag.to_bits()), tag);
        }
    }
}
