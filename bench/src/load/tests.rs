//! Tests of loading a server.

use std::io::Read;
use std::net::TcpListener;

use super::*;

const VALUE_BYTES: usize = 30;

fn plan(mix: &str, reply_mode: ReplyMode) -> LoadPlan {
    LoadPlan {
        workload: Workload {
            mix: mix.parse().unwrap(),
            multiget: 3,
            sizes: Sizes::fixed(VALUE_BYTES),
            keys: 1000,
            verify: matches!(reply_mode, ReplyMode::Verified(_)),
            ..Workload::default()
        },
        reply_mode,
        connections: 5,
        depth: 4,
        threads: 2,
        duration: Duration::from_millis(50),
        ..LoadPlan::default()
    }
}

/// Starts a floor. Its thread ends with the test process.
fn floor() -> ServerAddress {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = ServerAddress::Tcp(listener.local_addr().unwrap());
    std::thread::spawn(move || crate::floor::serve(listener, &[VALUE_BYTES as u32], None));
    target
}

#[test]
fn every_key_of_the_floor_is_hit() {
    let target = floor();
    for reply_mode in [ReplyMode::Parsed, ReplyMode::Blind] {
        let plan = plan("get=1", reply_mode);
        preload(&target, &plan).unwrap();
        let figures = measure(&target, &plan, Some(std::process::id())).unwrap().figures;
        assert!(figures.requests > 0);
        assert_eq!(figures.keys, figures.requests * 3);
        assert_eq!((figures.hits, figures.misses, figures.errors), (figures.keys, 0, 0));
        assert_eq!(figures.latency_ns.len(), figures.requests);
    }
}

/// The floor returns the same bytes for every key, which verification must detect.
#[test]
fn wrong_values_are_found() {
    let measured =
        measure(&floor(), &plan("get=1", ReplyMode::Verified(Sizes::fixed(VALUE_BYTES))), None)
            .unwrap();
    assert_eq!(measured.figures.wrong, measured.figures.hits);
    assert!(matches!(measured.check(), Err(BenchError::Violation(_))));
}

/// A busy machine may miss the rate, which is then an error. But no machine may cause the loop to
/// send requests before they are due.
#[test]
fn an_open_loop_sends_only_due_requests() {
    let mut plan = plan("get=50,set=50", ReplyMode::Parsed);
    plan.rate = Some(2000.0);
    plan.duration = Duration::from_millis(200);
    let measured = measure(&floor(), &plan, None).unwrap();
    assert!(measured.figures.requests <= 402, "{}", measured.figures.requests);
    plan.rate = Some(RATE_MAX);
    let measured = measure(&floor(), &plan, None).unwrap();
    assert!(matches!(check_rate(&plan, &measured), Err(BenchError::RateNotReached { .. })));
}

#[test]
fn a_dying_server_ends_the_run() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = ServerAddress::Tcp(listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            // Reads a request and closes the connection without a reply.
            let _ = stream.unwrap().read(&mut [0; 100]);
        }
    });
    let plan = plan("get=1", ReplyMode::Parsed);
    assert!(matches!(measure(&target, &plan, None), Err(BenchError::Disconnected { .. })));
    assert!(matches!(preload(&target, &plan), Err(BenchError::Disconnected { .. })));
}

#[test]
fn invalid_plans_are_refused() {
    let refused = |change: &dyn Fn(&mut LoadPlan)| {
        let mut plan = plan("get=1,delete=1", ReplyMode::Parsed);
        assert!(plan.check().is_ok());
        change(&mut plan);
        assert!(matches!(plan.check(), Err(BenchError::Usage(_))));
    };
    refused(&|plan| plan.threads = 6);
    refused(&|plan| plan.rate = Some(0.0));
    refused(&|plan| plan.rate = Some(f64::NAN));
    refused(&|plan| plan.rate = Some(1e12));
    refused(&|plan| plan.reply_mode = ReplyMode::Blind);
    refused(&|plan| {
        plan.workload.verify = true;
        plan.workload.sizes = Sizes::fixed(VERIFIED_BYTES_MIN - 1);
    });
}

#[test]
fn durations_are_bounded() {
    assert!(checked_duration(0.5).is_ok());
    for wrong in [0.0, -1.0, f64::NAN, f64::INFINITY, 1e9] {
        assert!(checked_duration(wrong).is_err(), "{wrong}");
    }
}
