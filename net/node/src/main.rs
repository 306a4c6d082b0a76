//! `ringcached`, the server: parses the command line and runs the node.

use std::io::{self, Write};
use std::time::Duration;
use std::{panic, process, thread};

use ringcache_node::config::{Config, StartMode};
use ringcache_node::{log, server};
use ringcache_uring::queued_stderr::{self, QueuedStderr};

/// Time for printing a panic with its backtrace.
const PANIC_TIME_MAX: Duration = Duration::from_secs(5);

fn main() {
    abort_on_any_panic();
    let config = match Config::from_args(std::env::args_os(), &|name| std::env::var(name).ok()) {
        Ok(StartMode::Serve(config)) => config,
        Ok(StartMode::Print(text)) => {
            // A closed pipe, as with `ringcached -h | head`, is not an error.
            let _ = io::stdout().write_all(text.as_bytes());
            return;
        }
        Err(error) => {
            eprintln!("{error}");
            process::exit(error.exit_code);
        }
    };
    let logs_json = config.process.logs_json;
    log::start(config.process.verbosity, logs_json);
    config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    if !config.ignored_options.is_empty() {
        tracing::info!("accepted without effect: {}", config.ignored_options.join(" "));
    }
    let is_service = config.process.service.notify_socket.is_some();
    let result = if config.process.only_checks {
        server::check(&config).map(|report| _ = io::stdout().write_all(report.as_bytes()))
    } else {
        server::serve(config)
    };
    match &result {
        Err(error) if logs_json => tracing::error!("{error}"),
        Err(error) => _ = QueuedStderr.write_all(format!("{error}\n").as_bytes()),
        Ok(()) => {}
    }
    queued_stderr::flush();
    process::exit(match result {
        Ok(()) => 0,
        Err(error) if is_service => error.exit_code_of_service(),
        Err(error) => error.exit_code(),
    });
}

/// Aborts the process when any thread panics: a supervisor restarts a process only when it has
/// exited, and a node without one of its workers would not recover.
fn abort_on_any_panic() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // Printing blocks if nobody reads stderr.
        _ = thread::Builder::new().spawn(|| {
            thread::sleep(PANIC_TIME_MAX);
            process::abort();
        });
        server::note_panic();
        queued_stderr::flush();
        print(panic);
        process::abort();
    }));
}
