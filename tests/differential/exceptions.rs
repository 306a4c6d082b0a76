//! The known differences to a stock memcached, each with its name and its exact form.
//!
//! They are changes of memcached itself up to 1.6.40, which appear with an older memcached, and the
//! deviations in docs/reference/protocol.md, which appear with a newer one.

use std::collections::BTreeMap;

const FORMAT: &[u8] = b"CLIENT_ERROR bad command line format\r\n";

/// A known reason for different replies to one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exception {
    /// Too few arguments: `ERROR` before 1.6.40, and a format error since then.
    Arguments,
    /// Since 1.6.40 an empty line follows the refusal of a long key in a get.
    EmptyLine,
    /// Before 1.6.40, the data of a refused store was parsed as a command.
    Swallowed,
    /// `md` had one error text for all invalid flags.
    DeleteFlags,
    /// A mode with several letters was refused. Now only the first letter counts.
    ModeLength,
    /// `q` did not suppress the reply of an `ma` that created its key.
    QuietCreate,
    /// The servers' versions.
    Version,
    /// `me`: size and class depend on the allocator.
    DebugSize,
    /// `me`: the remaining time had the wrong sign.
    DebugExpiry,
    /// `me`: the remaining time of a record that has just expired is shown as almost 2^32. Ours is
    /// 0.
    ExpiredTtl,
    /// Only one of the servers has padded a number that became shorter ([`crate::padding`]).
    Padding,
    /// The clock ticked between the replies of the servers.
    Tick,
    /// Times differ by more than a tick. On a busy machine, memcached's clock can be late by
    /// seconds; the run repeats the commands to distinguish that from a real difference.
    LateClock,
}

/// How often each exception occurred.
pub type ExceptionCounts = BTreeMap<Exception, u64>;

impl Exception {
    /// Whether `stock` and `ours` differ in exactly this way.
    pub fn explains(self, stock: &[u8], ours: &[u8]) -> bool {
        match self {
            Exception::Arguments => stock == b"ERROR\r\n" && ours == FORMAT,
            Exception::EmptyLine => stock == [FORMAT, b"\r\n"].concat() && ours == FORMAT,
            Exception::Swallowed => stock == [FORMAT, b"ERROR\r\n"].concat() && ours == FORMAT,
            Exception::DeleteFlags => {
                stock == b"CLIENT_ERROR invalid or duplicate flag\r\n"
                    && (ours == b"CLIENT_ERROR duplicate flag\r\n"
                        || ours == b"CLIENT_ERROR invalid flag\r\n")
            }
            Exception::ModeLength => {
                stock == b"CLIENT_ERROR incorrect length for M token\r\n" && ours == b"NS\r\n"
            }
            Exception::QuietCreate => stock == b"HD\r\n" && ours.is_empty(),
            Exception::Version => {
                stock.starts_with(b"VERSION 1.6.") && ours.starts_with(b"VERSION 1.6.")
            }
            // These affect only one field of a reply, and are checked when that field is compared.
            Exception::DebugSize
            | Exception::DebugExpiry
            | Exception::ExpiredTtl
            | Exception::Padding
            | Exception::Tick
            | Exception::LateClock => false,
        }
    }
}
