//! The part of a command that is stored until its reply can be encoded.

/// The kind of command that a reply belongs to. Some kinds need a part of the command, such as the
/// key, to encode the reply. This *stored text* is queued with the pending reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// set, add, replace.
    Store,
    /// append, prepend. A value that does not fit is reported as not stored.
    Concatenate,
    /// cas.
    CompareAndStore,
    /// delete.
    Delete,
    /// touch.
    Touch,
    /// incr.
    Increment,
    /// decr.
    Decrement,
    /// flush_all.
    Flush,
    /// A write whose outcome is not reported, such as the removal of an old value when a new one is
    /// refused.
    Internal,
    /// A read with a touch into the past. The touch removes the record, so the reply is encoded
    /// before the outcome, and dropped if that is a refusal.
    Expire(TouchSyntax),
    /// A key of gat or gats. The stored text is the key.
    GetAndTouch {
        /// Whether the command is gats.
        cas: bool,
    },
    /// A key of get or gets that waited for an earlier write of the session to the same key. The
    /// stored text is the key.
    Get {
        /// Whether the command is gets.
        cas: bool,
        /// Whether this is the last key of its line.
        last: bool,
    },
    /// The last line of a text read whose keys can report a failure.
    EndOfKeys,
    /// An mg that only reads and waited for an earlier write of the session. The stored text is the
    /// key, a space and the flags.
    MetaRead,
    /// mg with T or N. The stored text is the line after the verb, as for all meta commands.
    MetaGet,
    /// ms.
    MetaSet,
    /// md.
    MetaDelete,
    /// ma.
    MetaArithmetic,
    /// A write of the binary protocol. The stored text is an encoded
    /// [`RequestTag`](crate::wire::frame::RequestTag), as for the next two.
    Binary,
    /// gat of the binary protocol. The key follows in the stored text.
    BinaryGetAndTouch,
    /// get of the binary protocol that waited for an earlier write of the session. The key follows
    /// in the stored text.
    BinaryGet,
    /// A command that another node executes. Once the reply has arrived, it is the stored text.
    Forwarded {
        /// Whether the command changes nothing.
        is_read: bool,
        /// Whether the reply can contain a value.
        has_value: bool,
        /// Its place in a read of several keys.
        place: KeyPlace,
    },
}

/// The kind of command, which decides how a refusal is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TouchSyntax {
    /// The error replaces the `END` of the line.
    Text,
    /// The error replaces the reply.
    Meta,
    /// The stored text is that of [`Verb::Binary`].
    Binary,
}

/// The place of a forwarded key in a read of several keys. Such a key counts as a miss if its node
/// fails, because clients discard the values of the other keys after an error. A lock and a touch
/// in doubt are the exceptions: their error replaces the `END`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPlace {
    /// The command is not part of such a read.
    Alone,
    /// Further keys follow on the line.
    Inner,
    /// Like `Inner`, for a lock, which a miss would show as free.
    InnerLock,
    /// The last of several keys of a line, or the binary get that ends a series of quiet gets.
    Last,
}

impl Verb {
    /// Whether the reply is created by reading the record. Until then, no later write of the
    /// session to the same key may reach the shard.
    pub fn reads(self) -> bool {
        self.is_plain_read()
            || matches!(self, Verb::GetAndTouch { .. } | Verb::MetaGet | Verb::BinaryGetAndTouch)
            || matches!(self, Verb::Forwarded { .. })
    }

    /// Whether the reply will contain a value that is not yet counted as output.
    pub fn returns_value(self) -> bool {
        self.is_plain_read() || matches!(self, Verb::Forwarded { has_value: true, .. })
    }

    /// Whether the command only reads. Its reply needs no outcome: once all earlier replies are
    /// complete, so are all earlier writes.
    pub fn is_plain_read(self) -> bool {
        matches!(self, Verb::Get { .. } | Verb::MetaRead | Verb::BinaryGet)
    }
}

/// How to turn an outcome into a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplyTemplate {
    /// The command that the reply belongs to.
    pub verb: Verb,
    /// Whether the command has `noreply`. It then only updates the counters. For a forwarded
    /// command: whether a failure has no reply.
    pub silent: bool,
}
