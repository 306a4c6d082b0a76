//! The program `ringbench`. Its commands are listed in `cli.rs`.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    ringcache_bench::cli::run()
}
