//! `ringctl top`: the content of the live page in a terminal.
//!
//! Three threads read keys, ask the node and draw, so the screen also works while the node is
//! silent.

use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use console::{Key, Term, style};
use ringcache_monitor::admin::AdminRequest;
use ringcache_monitor::history::ChartPeriod;
use ringcache_monitor::key_text::printable;
use ringcache_monitor::overview::{ChartQuery, Overview};
use serde_json::Value;

use crate::connection::NodeConnection;
use crate::error::RequestError;
use crate::keys;
use crate::printer::{Printer, json_line};

const REFRESH_EVERY: Duration = Duration::from_millis(250);
/// An older overview is marked as out of date.
const AGE_MAX: Duration = Duration::from_secs(3);
/// Time for a node to collect the reports of the others, if nobody has watched before.
const COLLECT_TIME: Duration = Duration::from_millis(1200);
/// Columns of output that is not a terminal.
const DEFAULT_WIDTH: u16 = 140;
/// Switch to the alternate screen without a cursor, and back.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
const KEYS: &str = "q quit   h hour or 5 minutes   p pause   ↑ ↓ scroll";

/// The arguments of `ringctl top`.
#[derive(Clone, Copy, clap::Args)]
pub struct Top {
    /// Print once and exit, as with --json or without a terminal
    #[arg(long)]
    once: bool,
    /// Show the last hour in the charts, instead of 5 minutes
    #[arg(long)]
    hour: bool,
}

impl Top {
    /// The request to the node.
    pub fn request(self) -> AdminRequest {
        let period = if self.hour { ChartPeriod::Hour } else { ChartPeriod::Minutes };
        AdminRequest::Overview { charts: ChartQuery { period, ..ChartQuery::default() } }
    }

    /// Runs until the operator quits. Only the first request can fail; later ones are repeated.
    pub fn run(
        self,
        json: bool,
        connect: impl Fn() -> Result<NodeConnection, RequestError> + Send + 'static,
    ) -> Result<(), RequestError> {
        let first = self.fetch(&mut connect()?)?;
        if self.once || json || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
            thread::sleep(COLLECT_TIME);
            return print(self.fetch(&mut connect()?)?, json);
        }
        let overview = decode(first)?;
        let screen = Screen {
            top: self,
            overview,
            error: None,
            answered_at: Instant::now(),
            is_paused: false,
            first_line: 0,
            is_open: true,
        };
        let screen = Arc::new(Mutex::new(screen));
        write(ENTER_SCREEN);
        let refreshed = Arc::clone(&screen);
        thread::spawn(move || refresh(&refreshed, &connect));
        let drawn = Arc::clone(&screen);
        thread::spawn(move || {
            loop {
                lock(&drawn).draw();
                thread::sleep(AGE_MAX / 3);
            }
        });
        while let Ok(key) = Term::stdout().read_key_raw()
            && !matches!(key, Key::Char('q') | Key::Escape | Key::CtrlC)
        {
            lock(&screen).handle(&key);
        }
        lock(&screen).is_open = false;
        write(LEAVE_SCREEN);
        Ok(())
    }

    fn fetch(self, connection: &mut NodeConnection) -> Result<Value, RequestError> {
        connection.execute(&self.request(), &Printer::new(false))
    }
}

fn print(overview: Value, json: bool) -> Result<(), RequestError> {
    let width = Term::stdout().size_checked().map_or(DEFAULT_WIDTH, |(_, columns)| columns);
    let text = match json {
        true => json_line(&overview),
        false => decode(overview)?.lines(width.into()).join("\n") + "\n",
    };
    write(&text);
    Ok(())
}

fn decode(overview: Value) -> Result<Overview, RequestError> {
    let mut overview = Overview::decode(overview)?;
    overview.respell_keys(keys::shown);
    Ok(overview)
}

fn refresh(screen: &Mutex<Screen>, connect: &dyn Fn() -> Result<NodeConnection, RequestError>) {
    let mut cached = None;
    loop {
        let top = lock(screen).top;
        let overview = cached.take().map_or_else(connect, Ok).and_then(|mut connection| {
            let overview = decode(top.fetch(&mut connection)?)?;
            cached = Some(connection);
            Ok(overview)
        });
        lock(screen).update(overview);
        thread::sleep(REFRESH_EVERY);
    }
}

struct Screen {
    top: Top,
    overview: Overview,
    /// Why `overview` is out of date.
    error: Option<RequestError>,
    answered_at: Instant,
    is_paused: bool,
    first_line: usize,
    is_open: bool,
}

impl Screen {
    fn update(&mut self, overview: Result<Overview, RequestError>) {
        self.answered_at = Instant::now();
        if !self.is_paused {
            self.error = overview.map(|overview| self.overview = overview).err();
            self.draw();
        }
    }

    fn handle(&mut self, key: &Key) {
        let page = usize::from(Term::stdout().size().0).saturating_sub(2);
        match key {
            Key::Char('h') => self.top.hour ^= true,
            Key::Char('p') => self.is_paused ^= true,
            Key::ArrowDown | Key::Char('j') => self.first_line += 1,
            Key::ArrowUp | Key::Char('k') => self.first_line = self.first_line.saturating_sub(1),
            Key::PageDown | Key::Char(' ') => self.first_line += page,
            Key::PageUp => self.first_line = self.first_line.saturating_sub(page),
            Key::Home => self.first_line = 0,
            _ => {}
        }
        self.draw();
    }

    fn draw(&mut self) {
        if !self.is_open {
            return;
        }
        let (rows, columns) = Term::stdout().size();
        // The last row has the footer. Text in the last column would be erased with the line's end.
        let [height, width] = [rows, columns].map(|size| usize::from(size.max(2)) - 1);
        let lines = self.overview.lines(width);
        self.first_line = self.first_line.min(lines.len().saturating_sub(height));
        let footer = match &self.error {
            Some(error) => style(printable(&format!("OUT OF DATE: {error}"))).red(),
            None if self.answered_at.elapsed() > AGE_MAX => {
                style("OUT OF DATE: the node does not answer".to_owned()).red()
            }
            None if self.is_paused => style(format!("PAUSED   {KEYS}")).yellow(),
            None => style(KEYS.to_owned()),
        };
        // Overwriting each line, instead of clearing the screen, avoids flicker.
        let line = |at| {
            format!("{}\x1b[K\r\n", lines.get(self.first_line + at).map_or("", String::as_str))
        };
        let text: String = (0..height).map(line).collect();
        write(&format!("\x1b[H{text}{:width$.width$}", footer.reverse()));
    }
}

fn lock(screen: &Mutex<Screen>) -> MutexGuard<'_, Screen> {
    screen.lock().unwrap_or_else(PoisonError::into_inner)
}

fn write(text: &str) {
    // A reader such as `head` may close the pipe early.
    let _ = io::stdout().write_all(text.as_bytes()).and_then(|()| io::stdout().flush());
}
