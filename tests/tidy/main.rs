//! The rules of this repository that a program can check in its sources.
//!
//! Limits with a list of exceptions are ratchets: an exception may be removed or lowered, and a new
//! one needs a reason in the list.

mod ci;
mod dependencies;
mod layers;
mod names;
mod pages;
mod promises;

use std::fs;
use std::path::{Path, PathBuf};

/// The files that may contain `unsafe`: the engine's memory and its views, the instructions for
/// checksums, the drivers, the system calls, the queue and the loans of the mesh, and the model of
/// memory reclamation.
const UNSAFE_FILES: [&str; 28] = [
    "engine/src/packing/sample.rs",
    "engine/src/checksum/x86.rs",
    "engine/src/memory.rs",
    "engine/src/memory/atomics.rs",
    "engine/src/memory/file.rs",
    "engine/src/memory/mapping.rs",
    "engine/src/index/bucket.rs",
    "engine/src/record.rs",
    "engine/src/flash/index/directory.rs",
    "net/uring/src/driver/uring.rs",
    "net/uring/src/driver/uring/buffers.rs",
    "net/uring/src/driver/uring/datagrams.rs",
    "net/uring/src/driver/uring/in_flight.rs",
    "net/uring/src/driver/datagram.rs",
    "net/uring/src/driver/epoll/datagrams.rs",
    "net/uring/src/driver/epoll/poller.rs",
    "net/uring/src/loan.rs",
    "net/uring/src/sys/allocator.rs",
    "net/uring/src/sys/clocks.rs",
    "net/uring/src/sys/files.rs",
    "net/uring/src/sys/resources.rs",
    "net/uring/src/sys/sockets.rs",
    "net/uring/src/sys/machine.rs",
    "net/uring/src/sys/passing.rs",
    "net/uring/src/sys/process.rs",
    "net/uring/src/queue.rs",
    "net/uring/src/client_ring.rs",
    "engine/tests/turn_model.rs",
];

/// The files that have ignored tests, and how many. CONTRIBUTING.md says which of them CI runs.
const IGNORED_TESTS: [(&str, usize); 12] = [
    ("net/bridge/tests/bridge/file_memory.rs", 1),
    ("net/bridge/tests/bridge/kafka/speed.rs", 1),
    ("net/bridge/tests/bridge/migrate/trial.rs", 1),
    ("net/bridge/tests/bridge/postgres_input.rs", 1),
    ("net/bridge/tests/bridge/rabbitmq.rs", 1),
    ("net/bridge/tests/bridge/sql_speed.rs", 2),
    ("net/cluster/tests/simulation/large.rs", 2),
    ("tests/e2e/large.rs", 2),
    ("tests/e2e/malformed.rs", 1),
    ("tests/long/guides.rs", 2),
    ("tests/pairs/main.rs", 1),
    ("tests/pairs/staleness.rs", 1),
];

const COLUMNS_MAX: usize = 100;

const FUNCTION_LINES_MAX: usize = 70;
/// Longer functions, each with the reason.
const LONG_FUNCTIONS: [(&str, &str, usize, &str); 2] = [
    ("tests/differential/binary.rs", "request", 78, "a flat match of all operations"),
    ("tests/e2e/binary.rs", "steps", 79, "a table"),
];

/// Words for which the project has more precise ones.
const FORBIDDEN_NAMES: [&str; 5] = ["partition", "vnode", "utils", "common", "helpers"];

/// Phrases for which there are plainer ones: see "Writing" in CONTRIBUTING.md.
const STILTED_PHRASES: [&str; 22] = [
    "goes on",
    "go on with",
    "lets go",
    "let go",
    "is over",
    "so many",
    "for ever",
    "beside the",
    "beside it",
    "behind it",
    "behind them",
    "speaks against",
    "speak against",
    "whoever",
    "gives way",
    "give way",
    "stands for",
    "stands still",
    "in vain",
    "at hand",
    "without a word",
    "who looks on",
];

/// Names that would give the engine other inputs than its arguments.
const NOT_IN_ENGINE: [&str; 5] =
    ["Instant::now", "SystemTime", "thread::spawn", "std::net", "std::fs"];

#[test]
fn every_file_starts_with_its_purpose() {
    report(
        sources()
            .filter(|source| !source.text.starts_with("//!"))
            .map(|source| source.name.clone()),
    );
}

#[test]
fn unsafe_code_stays_in_the_listed_files() {
    let outside = sources().filter(|source| !UNSAFE_FILES.contains(&source.name.as_str()));
    let offenders = outside.flat_map(|source| {
        let found = source.code_lines().filter(|(_, line)| has_word(line, "unsafe"));
        found.map(|(number, _)| format!("{}:{number}", source.name)).collect::<Vec<_>>()
    });
    report(offenders);
}

#[test]
fn only_the_listed_tests_are_ignored() {
    report(sources().filter_map(|source| {
        let found = source.text.lines().filter(|it| it.trim().starts_with("#[ignore")).count();
        let listed = IGNORED_TESTS.iter().find(|it| it.0 == source.name).map_or(0, |it| it.1);
        (found != listed).then(|| format!("{}: {found} ignored, {listed} listed", source.name))
    }));
}

#[test]
fn the_engine_has_no_clock_thread_or_socket() {
    let offenders =
        sources().filter(|source| source.name.starts_with("engine/src/")).flat_map(|source| {
            let before_tests =
                source.text.split("#[cfg(test)]").next().unwrap_or_default().to_owned();
            NOT_IN_ENGINE
                .iter()
                .filter(|word| code_lines(&before_tests).any(|(_, line)| line.contains(*word)))
                .map(|word| format!("{}: {word}", source.name))
                .collect::<Vec<_>>()
        });
    report(offenders);
}

#[test]
fn nothing_is_left_for_later() {
    // Joined here, so that the test does not find its own source.
    let marks = [concat!("FIX", "ME"), concat!("TO", "DO"), concat!("dbg", "!(")];
    let offenders = sources().flat_map(|source| {
        let lines = source.text.lines().enumerate();
        let marked = lines.filter(|(_, line)| marks.iter().any(|mark| line.contains(mark)));
        marked.map(|(at, _)| format!("{}:{}", source.name, at + 1)).collect::<Vec<_>>()
    });
    report(offenders);
}

/// rustfmt does not wrap comments, strings and the arguments of some macros.
#[test]
fn lines_fit_into_100_columns() {
    let offenders = sources().flat_map(|source| {
        let lines = source.text.lines().enumerate();
        let long = lines.filter(|(_, line)| line.chars().count() > COLUMNS_MAX);
        long.map(|(at, _)| format!("{}:{}", source.name, at + 1)).collect::<Vec<_>>()
    });
    report(offenders);
}

#[test]
fn functions_stay_short() {
    let offenders = sources().flat_map(|source| {
        functions(&source.text)
            .filter_map(|(name, lines)| {
                let long = LONG_FUNCTIONS
                    .iter()
                    .find(|(file, function, ..)| *file == source.name && *function == name);
                let allowed = long.map_or(FUNCTION_LINES_MAX, |long| long.2);
                (lines > allowed).then(|| format!("{}: fn {name} has {lines} lines", source.name))
            })
            .collect::<Vec<_>>()
    });
    report(offenders);
}

#[test]
fn names_keep_to_the_vocabulary() {
    let offenders = sources().flat_map(|source| {
        let file = Path::new(&source.name)
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or_default()
            .to_owned();
        let mut names = vec![file];
        for (_, line) in source.code_lines() {
            names.extend(declared_name(line).map(str::to_lowercase));
        }
        let offending =
            names.into_iter().filter(|name| FORBIDDEN_NAMES.iter().any(|word| name.contains(word)));
        offending.map(|name| format!("{}: {name}", source.name)).collect::<Vec<_>>()
    });
    report(offenders);
}

/// Goal: comments, messages and docs stay plain.
#[test]
fn no_phrase_is_stilted() {
    let comments_and_messages = sources().filter(|source| source.name != "tests/tidy/main.rs");
    let texts = pages::pages().chain(comments_and_messages);
    let offenders = texts.flat_map(|source| {
        let lines = source.text.lines().enumerate().filter(|(_, line)| {
            source.name.ends_with(".md") || line.contains("//") || line.contains('"')
        });
        let stilted = lines.flat_map(|(at, line)| {
            let found = STILTED_PHRASES.iter().filter(|phrase| has_phrase(line, phrase));
            found.map(|phrase| format!("{}:{}: {phrase}", source.name, at + 1)).collect::<Vec<_>>()
        });
        stilted.collect::<Vec<_>>()
    });
    report(offenders);
}

#[test]
fn every_module_is_reachable() {
    let names: Vec<String> = sources().map(|source| source.name).collect();
    let offenders = sources().filter_map(|source| {
        let path = Path::new(&source.name);
        let stem = path.file_stem()?.to_str()?;
        let directory = path.parent()?;
        let module = if stem == "mod" { directory.file_name()?.to_str()? } else { stem };
        let is_root = ["main", "lib", "build"].contains(&stem) || is_target(&source.name);
        (!is_root && !is_declared(module, directory, stem == "mod", &names))
            .then_some(source.name.clone())
    });
    report(offenders);
}

#[test]
fn exceptions_are_still_needed() {
    for (file, function, allowed, reason) in LONG_FUNCTIONS {
        let text = fs::read_to_string(root().join(file)).expect("a listed file exists");
        let lines =
            functions(&text).find(|(name, _)| name == function).map_or(0, |(_, lines)| lines);
        let needed = lines > FUNCTION_LINES_MAX && lines + 20 > allowed;
        assert!(needed, "lower or remove {file} {function} ({reason}): {lines} lines");
    }
}

struct Source {
    /// Path from the root of the repository.
    name: String,
    text: String,
}

impl Source {
    /// Lines with their numbers, without comments and string contents.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        code_lines(&self.text)
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("net/node/ is two levels below the root")
        .to_owned()
}

fn sources() -> impl Iterator<Item = Source> {
    let folders = ["engine", "net", "bench", "tests"];
    let names: Vec<_> = folders.iter().flat_map(|name| files(&root().join(name), "rs")).collect();
    assert!(names.len() > 20, "the sources are not where they should be");
    names.into_iter().map(|path| read(&path))
}

fn read(path: &Path) -> Source {
    let text = fs::read_to_string(path).expect("sources and pages are text");
    let name =
        path.strip_prefix(root()).expect("the file is below the root").to_str().expect("UTF-8");
    Source { name: name.to_owned(), text }
}

/// The files below `directory` that have this extension.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a folder of the workspace") {
        let path = entry.expect("the entry can be read").path();
        let is_build_output =
            path.file_name().is_some_and(|name| name == "target" || name == "corpus");
        if path.is_dir() && !is_build_output {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    found
}

fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let numbered = text.lines().enumerate().map(|(at, line)| (at + 1, line));
    numbered.filter(|(_, line)| !line.trim_start().starts_with("//")).map(|(number, line)| {
        let code = line.split(" //").next().unwrap_or(line);
        (number, code.split('"').next().unwrap_or(code))
    })
}

fn has_word(line: &str, word: &str) -> bool {
    line.split(|letter: char| !letter.is_alphanumeric() && letter != '_').any(|part| part == word)
}

/// Whether the line contains the phrase as whole words, in any case.
fn has_phrase(line: &str, phrase: &str) -> bool {
    let line = line.to_lowercase();
    line.match_indices(phrase).any(|(at, _)| {
        let around = [line[..at].chars().next_back(), line[at + phrase.len()..].chars().next()];
        !around.into_iter().flatten().any(char::is_alphanumeric)
    })
}

/// The module or type that a line declares.
fn declared_name(line: &str) -> Option<&str> {
    let mut words = line
        .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
        .filter(|word| !word.is_empty());
    words.find(|word| ["mod", "struct", "enum", "trait", "type"].contains(word))?;
    words.next()
}

/// Functions of a formatted file with their number of lines: rustfmt ends each with a `}` at the
/// indentation of its first line.
fn functions(text: &str) -> impl Iterator<Item = (String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    (0..lines.len())
        .filter_map(move |first| {
            let line = lines[first];
            let name = function_name(line)?;
            let indentation = &line[..line.len() - line.trim_start().len()];
            let end = format!("{indentation}}}");
            let last = (first + 1..lines.len()).find(|at| {
                lines[*at] == end || lines[*at - 1].ends_with(';') && lines[*at].is_empty()
            })?;
            Some((name.to_owned(), last - first + 1))
        })
        .collect::<Vec<_>>()
        .into_iter()
}

fn function_name(line: &str) -> Option<&str> {
    let code = line.trim_start();
    if code.starts_with("//") || !has_word(code, "fn") || code.ends_with(';') {
        return None;
    }
    let (before, after) = code.split_once("fn ")?;
    let is_declaration = before.split_whitespace().all(|word| {
        word.starts_with("pub")
            || ["const", "unsafe", "async", "extern", "\"C\"", "in", "crate)"].contains(&word)
    });
    let name = after.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next()?;
    (is_declaration && !name.is_empty() && !code.ends_with('}')).then_some(name)
}

/// Whether the file is named by a manifest as the root of a target.
fn is_target(name: &str) -> bool {
    let parts = [
        "net/node/Cargo.toml",
        "net/replication/Cargo.toml",
        "net/worker/Cargo.toml",
        "net/bridge/tools/Cargo.toml",
        "engine/Cargo.toml",
        "bench/Cargo.toml",
        "tests/fuzz/Cargo.toml",
    ];
    let file = Path::new(name).file_name().and_then(|file| file.to_str()).unwrap_or_default();
    let is_found_by_cargo = ["/tests/", "/examples/", "/bin/", "/benches/"]
        .iter()
        .any(|folder| name.split_once(folder).is_some_and(|(_, rest)| !rest.contains('/')));
    let is_named = parts.iter().any(|manifest| {
        let text = fs::read_to_string(root().join(manifest)).unwrap_or_default();
        text.lines().any(|line| {
            line.starts_with("path = ") && line.trim_end_matches('"').ends_with(&format!("/{file}"))
        })
    });
    is_found_by_cargo || is_named
}

/// Whether a nearby file declares `module`: the parent's `mod.rs`, `lib.rs`, `main.rs`, or the file
/// with its name.
fn is_declared(module: &str, directory: &Path, is_folder: bool, names: &[String]) -> bool {
    let parent = if is_folder { directory.parent().unwrap_or(directory) } else { directory };
    let (beside, prefix) = (parent.with_extension("rs"), parent.to_str().expect("UTF-8"));
    let declaration = format!("mod {module};");
    names
        .iter()
        .filter(|name| name.starts_with(prefix))
        .filter(|name| Path::new(name).parent() == Some(parent) || Path::new(name) == beside)
        .any(|name| {
            let text = fs::read_to_string(root().join(name)).unwrap_or_default();
            text.contains(&declaration)
                && text.lines().any(|line| {
                    let code = line.trim_start();
                    !code.starts_with("//")
                        && code.ends_with(';')
                        && has_word(code, "mod")
                        && has_word(code, module)
                })
        })
}

fn report(offenders: impl Iterator<Item = String>) {
    let offenders: Vec<String> = offenders.collect();
    assert!(offenders.is_empty(), "{} places:\n{}", offenders.len(), offenders.join("\n"));
}
