//! The progress line of a running measurement. It is written to stderr, and only if that is a
//! terminal.

use std::io::IsTerminal;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Shows the number and rate of completed requests. Cheap to clone; load threads share it.
#[derive(Clone, Debug)]
pub struct LoadProgress {
    bar: ProgressBar,
}

impl LoadProgress {
    /// Starts a progress line with this name, if stderr is a terminal.
    pub fn start(name: &str) -> LoadProgress {
        let is_watched = std::io::stderr().is_terminal();
        let target = if is_watched {
            ProgressDrawTarget::stderr_with_hz(REDRAWS_HZ)
        } else {
            ProgressDrawTarget::hidden()
        };
        let style = ProgressStyle::with_template(
            "{spinner} {msg}  {elapsed}  {human_pos} requests  {per_sec}",
        )
        .expect("a constant template");
        let bar = ProgressBar::with_draw_target(None, target)
            .with_style(style)
            .with_message(name.to_string());
        if is_watched {
            bar.enable_steady_tick(TICK);
        }
        LoadProgress { bar }
    }

    /// A progress line that is never shown.
    pub fn hidden() -> LoadProgress {
        LoadProgress { bar: ProgressBar::hidden() }
    }

    /// Adds answered requests. Takes a lock, so call it only a few times per second.
    pub fn add(&self, requests: u64) {
        self.bar.inc(requests);
    }

    /// Clears the line before a report is printed.
    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

/// Prints a status line, if stderr is a terminal.
pub fn print_status(text: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("{text}");
    }
}

const REDRAWS_HZ: u8 = 4;
const TICK: Duration = Duration::from_millis(250);
