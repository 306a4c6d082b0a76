//! A committed list of released names, and the names that the programs have shown so far. The tests
//! of the bridge use this file too.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

/// Only a failing test waits this long for a name.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long to look for new names when they are added to the lists.
const SEARCH_TIME: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Objects whose fields are data: the causes that have occurred, or addresses.
const MAPS: [&str; 3] = ["full_copies", "by_kind", "node_formats"];
const NO_SUCH_FLAG: &str = "--no-such-flag";

/// Each name is a line `CONTEXT: NAME`. Call [`NameList::finish`] at the end.
pub struct NameList {
    path: PathBuf,
    released: BTreeSet<String>,
    seen: BTreeSet<String>,
    /// Whether new names are added to the file.
    pub is_growing: bool,
}

impl NameList {
    pub fn read(file: &str) -> Self {
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released/names").join(file);
        let text = std::fs::read_to_string(&path).expect("a committed list");
        let is_growing = std::env::var_os("RINGCACHE_ADD_NAMES").is_some();
        let released = text.lines().map(str::to_owned).collect();
        Self { path, released, seen: BTreeSet::new(), is_growing }
    }

    pub fn add(&mut self, context: &str, name: &str) {
        self.seen.insert(format!("{context}: {name}"));
    }

    /// The released names in this context that were not seen yet.
    pub fn missing(&self, context: &str) -> Vec<String> {
        let prefix = format!("{context}: ");
        let missing = self.released.difference(&self.seen);
        missing.filter_map(|line| line.strip_prefix(&prefix)).map(str::to_owned).collect()
    }

    /// Repeats `look` until the context is complete: some names need a sample or a connection.
    pub fn await_all(&mut self, context: &str, mut look: impl FnMut(&mut Self)) {
        let started = Instant::now();
        look(self);
        while started.elapsed() < if self.is_growing { SEARCH_TIME } else { TIMEOUT }
            && (self.is_growing || !self.missing(context).is_empty())
        {
            std::thread::sleep(POLL_INTERVAL);
            look(self);
        }
    }

    /// Adds the paths of all fields in these lines of JSON, such as `links[].shard`.
    pub fn add_json(&mut self, context: &str, lines: &str) {
        for value in serde_json::Deserializer::from_str(lines).into_iter().flatten() {
            self.add_fields(context, "", &value);
        }
    }

    fn add_fields(&mut self, context: &str, path: &str, value: &Value) {
        for item in value.as_array().into_iter().flatten() {
            self.add_fields(context, &format!("{path}[]"), item);
        }
        for (name, field) in value.as_object().into_iter().flatten() {
            let path = format!("{path}.{name}");
            self.add(context, &path);
            if !MAPS.contains(&name.as_str()) {
                self.add_fields(context, &path, field);
            }
        }
    }

    /// Adds the metrics in Prometheus's text format as `name`, and their labels as `name{label}`.
    pub fn add_metrics(&mut self, context: &str, text: &str) {
        for line in text.lines().filter(|line| line.starts_with(char::is_alphabetic)) {
            let name = line.split(['{', ' ']).next().unwrap_or_default();
            self.add(context, name);
            let labels = line.split_once('{').unwrap_or_default().1.split("\",");
            for (label, _) in labels.filter_map(|label| label.split_once('=')) {
                self.add(context, &format!("{name}{{{label}}}"));
            }
        }
    }

    /// Adds the flags and commands of a program, whose name and leading commands are in `context`.
    /// A name may leave the help text as long as the program accepts it.
    pub fn add_command_line(&mut self, context: &str, program: &Path) {
        let run = |arguments: &[&str]| {
            let mut command = Command::new(program);
            let output = command.args(context.split(' ').skip(1)).args(arguments).output();
            let output = output.expect("the program was built");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
        };
        let help = run(&["--help"]);
        let commands = help.split_once("Commands:\n").unwrap_or_default().1.lines();
        let commands = commands.take_while(|line| !line.is_empty());
        let commands = commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let mut names: Vec<String> = commands.map(str::to_owned).collect();
        for line in help.lines().filter(|line| line.trim_start().starts_with('-')) {
            let flags = line.split_whitespace().take_while(|word| word.starts_with('-'));
            names.extend(flags.map(|flag| flag.trim_end_matches([',', '.']).to_owned()));
        }
        names.retain(|name| !["", "-", "help"].contains(&name.as_str()));
        names.iter().for_each(|name| self.add(context, name));
        for name in self.missing(context) {
            // Parsers complain about the first argument that they do not know.
            let complaint = run(&[&name, NO_SUCH_FLAG, NO_SUCH_FLAG]);
            if complaint.contains(NO_SUCH_FLAG) || complaint.contains("a value is required") {
                self.add(context, &name);
                names.push(name);
            }
        }
        for command in names.iter().filter(|name| !name.starts_with('-')) {
            self.add_command_line(&format!("{context} {command}"), program);
        }
    }

    /// Fails if a released name was not seen.
    #[track_caller]
    pub fn finish(self) {
        let path = self.path.display();
        if self.is_growing {
            let all: String =
                self.released.union(&self.seen).map(|name| name.clone() + "\n").collect();
            std::fs::write(&self.path, all).expect("a writable list");
        } else {
            assert!(!self.released.is_empty(), "{path} is empty");
        }
        let gone: Vec<&str> = self.released.difference(&self.seen).map(String::as_str).collect();
        assert!(gone.is_empty(), "released names of {path} are gone:\n{}", gone.join("\n"));
    }
}
