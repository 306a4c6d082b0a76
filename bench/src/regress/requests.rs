//! Instructions of a whole request with its turn, counted in a `ringcached` under callgrind. Its
//! clock is stopped, so that the count does not depend on how slowly it runs.

use std::path::Path;
use std::time::Duration;

use ringcache_test_support::process::Signal;
use ringcache_test_support::server::{Directory, Launch, Server};
use ringcache_test_support::wait::await_that;

use crate::error::BenchError;

const KEYS: u32 = 16;
const REQUESTS: u32 = 4_000;
/// Longer than a replica delays its acknowledgement, so that each set is a batch of its own.
const SET_PAUSE: Duration = Duration::from_millis(8);

/// The name of each row, its workers, and whether it has a replica and a tenth of sets.
const ROWS: [(&str, u16, bool); 3] =
    [("request-get", 1, false), ("request-get-t64", 64, false), ("request-replicated", 1, true)];

/// Counts all rows.
pub fn count(ringcached: &Path, valgrind: &Path) -> Result<Vec<(String, f64)>, BenchError> {
    let row = |&(name, workers, is_replicated): &(&str, u16, bool)| {
        let instructions = count_row(ringcached, valgrind, workers, is_replicated)?;
        Ok((name.to_owned(), instructions as f64 / f64::from(REQUESTS)))
    };
    ROWS.iter().map(row).collect()
}

fn count_row(
    ringcached: &Path,
    valgrind: &Path,
    workers: u16,
    is_replicated: bool,
) -> Result<u64, BenchError> {
    // valgrind cannot sleep in io_uring. The scrubber does not use the stopped clock, so a slower
    // machine would count more of its steps.
    let flags = format!("-t {workers} -m 512 --io epoll --scrub-seconds 0 -o relaxed_privileges");
    let launch = |more: &str| {
        let flags = Vec::from_iter(flags.split(' ').chain(more.split_whitespace()));
        Launch::new(ringcached.to_owned(), Directory::create(), &flags)
    };
    let mut counted = launch(if is_replicated { "--replication-port -1" } else { "" });
    let folder = counted.directory.path().to_owned();
    let output = format!("--callgrind-out-file={}/counts", folder.display());
    let options = "--tool=callgrind --fair-sched=yes --separate-threads=yes \
                   --toggle-collect=*Worker*::run";
    counted.wrapper = vec![valgrind.into(), output.into()];
    counted.wrapper.extend(options.split_whitespace().map(Into::into));
    let mut server = Server::try_start(counted)?;
    let source = || format!("--replica-of 127.0.0.1:{}", server.replication_port());
    let replica = is_replicated.then(|| Server::try_start(launch(&source()))).transpose()?;
    send_requests(&server, replica.as_ref())?;
    server.stop_with(Signal::TERM)?;
    busiest_thread(&folder)
}

fn send_requests(server: &Server, replica: Option<&Server>) -> Result<(), BenchError> {
    let (mut client, value) = (server.connect(), "v".repeat(100));
    let key = |number: u32| format!("key:{:010}", number % KEYS);
    (0..KEYS).for_each(|number| client.set(&key(number), &value));
    if let Some(replica) = replica {
        await_that("the replica follows", || replica.connect().get(&key(KEYS - 1)).is_some());
    }
    let mut is_right = client.ask("debugtime p") == "OK";
    for number in 0..REQUESTS {
        if replica.is_some() && number % 10 == 0 {
            client.set(&key(number), &value);
            std::thread::sleep(SET_PAUSE);
        } else {
            is_right &= client.get(&key(number)).as_ref() == Some(&value);
        }
    }
    is_right.then_some(()).ok_or_else(|| BenchError::Violation("a wrong reply".into()))
}

/// The instructions of the worker that has served the client.
fn busiest_thread(folder: &Path) -> Result<u64, BenchError> {
    let files =
        std::fs::read_dir(folder).map_err(BenchError::os_error("cannot list the counts"))?;
    let texts =
        files.flatten().filter(|file| file.file_name().as_encoded_bytes().starts_with(b"counts"));
    let texts = texts.filter_map(|file| std::fs::read_to_string(file.path()).ok());
    let total =
        |text: String| text.lines().find_map(|it| it.strip_prefix("totals: ")?.parse().ok());
    let output = "callgrind has counted no worker".to_owned();
    let missing = || BenchError::Count { path: folder.to_owned(), output };
    texts.filter_map(total).max().filter(|count| *count > 0).ok_or_else(missing)
}
