//! The formats of memcached's protocols: parsing and encoding only, without access to records or
//! sessions.

pub mod base64;
pub mod exptime;
pub mod flags;
pub mod frame;
pub mod line;
pub mod number;
pub mod peek;
pub mod plain_set;
pub mod replies;
pub mod scan;
pub mod tls;
pub mod udp;
