//! Any line is a reply, and a key survives the way through a request and its reply.
#![no_main]

use libfuzzer_sys::fuzz_target;
use ringcache_protocol::client::{MetaReply, MetaRequest, ServerStats};

fuzz_target!(|bytes: &[u8]| {
    let (reply, mut stats) = (MetaReply::parse(bytes), ServerStats::default());
    let _ = (reply.number::<u64>(b'c'), reply.is_about(b"key"));
    assert!(stats.add_line(bytes) || stats.lock_prefixes().is_none());
    if MetaRequest::is_valid_key(bytes) {
        let mut echo = Vec::new();
        MetaRequest { name: b"HD k", key: bytes, value_bytes: None }.append_to(&mut echo);
        assert!(!echo.contains(&b'\n'));
        assert_eq!(MetaReply::parse(&echo).is_about(bytes), Some(true));
    }
});
