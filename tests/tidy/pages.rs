//! Rules for README.md and the other Markdown pages: what they name exists.

use std::collections::HashSet;
use std::path::Path;

use crate::{COLUMNS_MAX, Source, files, read, report, root, sources};

/// The pages and folders that may name tests.
const FOR_DEVELOPERS: [&str; 4] =
    ["CONTRIBUTING.md", "docs/benchmarks.md", "docs/decisions/", "docs/internals/"];

/// The binaries, and the pages that are generated from their `--help`.
const REFERENCES: [(&str, &str); 4] = [
    ("ringcached", "docs/reference/flags.md"),
    ("ringctl", "docs/reference/ringctl.md"),
    ("ringcache-bridge", "docs/reference/bridge.md"),
    ("ringcache-tools", "docs/reference/bridge.md"),
];

/// All pages of the repository.
pub fn pages() -> impl Iterator<Item = Source> {
    let top = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(|name| root().join(name));
    top.into_iter().chain(files(&root().join("docs"), "md")).map(|path| read(&path))
}

/// A reader finds every page from the index. Decisions have an index of their own.
#[test]
fn the_index_lists_every_page() {
    let index = read(&root().join("docs/README.md")).text;
    report(pages().filter_map(|page| {
        let path = page.name.strip_prefix("docs/")?;
        let is_listed = path == "README.md" || index.contains(&format!("]({path})"));
        (!is_listed && !path.starts_with("decisions/0")).then_some(page.name)
    }));
}

/// Tables, commands, diagrams and long links cannot be wrapped.
#[test]
fn prose_fits_into_100_columns() {
    report(pages().flat_map(|page| {
        let long = prose(&page.text).filter(|(_, line)| {
            let can_wrap = !line.starts_with('|') && line.trim_start().contains(' ');
            can_wrap && !line.contains("![") && line.chars().count() > COLUMNS_MAX
        });
        long.map(|(number, _)| format!("{}:{number}", page.name)).collect::<Vec<_>>()
    }));
}

#[test]
fn links_have_a_target() {
    report(pages().flat_map(|page| {
        let targets = page.text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        let broken = targets.filter(|target| !target.contains("://") && !exists(&page, target));
        broken.map(|target| format!("{}: {target}", page.name)).collect::<Vec<_>>()
    }));
}

/// A page may leave out the beginning of a path, as in `plan/shares.rs`.
#[test]
fn quoted_source_files_exist() {
    let paths: Vec<String> = sources().map(|source| format!("/{}", source.name)).collect();
    report(pages().flat_map(|page| {
        let named = quoted(&page.text)
            .filter(|code| code.ends_with(".rs") && !code.contains([' ', '{', '*']));
        let missing =
            named.filter(|name| !paths.iter().any(|path| path.ends_with(&format!("/{name}"))));
        missing.map(|name| format!("{}: {name}", page.name)).collect::<Vec<_>>()
    }));
}

/// `tests/claims.tsv` names the tests of each claim of the pages for users, as `file::function`.
#[test]
fn quoted_tests_exist() {
    let claims = read(&root().join("tests/claims.tsv")).text;
    let declared = names_after(&["fn "]);
    let mut named = Vec::new();
    for line in claims.lines().skip(1) {
        let [page, _claim, tests] = line.split('\t').collect::<Vec<_>>()[..] else {
            panic!("not a page, a claim and its tests: {line}");
        };
        assert!(root().join(page).exists(), "no such page: {line}");
        named.extend(tests.split(' ').filter_map(|test| test.rsplit("::").next()));
    }
    assert!(named.len() > 90, "only {} tests are named", named.len());
    let is_missing = |name: &&&str| !declared.contains(**name);
    report(named.iter().filter(is_missing).map(|name| format!("tests/claims.tsv: {name}")));
}

#[test]
fn pages_for_users_name_no_tests() {
    let tests = names_after(&["#[test]\nfn ", "#[test]\n    fn "]);
    let is_test = |code: &str| {
        code.contains(['_', ':']) && tests.contains(code.rsplit("::").next().unwrap_or(code))
    };
    let is_for_users = |page: &Source| !FOR_DEVELOPERS.iter().any(|at| page.name.starts_with(at));
    report(pages().filter(is_for_users).flat_map(|page| {
        let named = quoted(&page.text).filter(|code| is_test(code));
        named.map(|name| format!("{}: {name}", page.name)).collect::<Vec<_>>()
    }));
}

/// Pages describe the present. Commits have the history.
#[test]
fn pages_have_no_dates() {
    report(pages().flat_map(|page| {
        let dated = prose(&page.text).filter(|(_, line)| has_date(line));
        dated.map(|(number, _)| format!("{}:{number}", page.name)).collect::<Vec<_>>()
    }));
}

/// Many commands need root or other machines, so no test runs them. Their flags must exist in the
/// generated reference of their binary.
#[test]
fn commands_have_only_known_flags() {
    let references = REFERENCES.map(|(binary, page)| (binary, read(&root().join(page)).text));
    let mut checked = 0;
    let mut unknown = Vec::new();
    for page in pages().filter(|page| page.name != "CHANGELOG.md") {
        let text = page.text.replace("\\\n", " ");
        for command in text.split(['\n', '`', '|', '&', ';', '#']) {
            for (binary, reference) in &references {
                for flag in long_flags(command, binary) {
                    checked += 1;
                    if !reference.split([' ', '`']).any(|word| word == flag) {
                        unknown.push(format!("{}: {binary} {flag}", page.name));
                    }
                }
            }
        }
    }
    assert!(checked > 100, "only {checked} flags were found");
    report(unknown.into_iter());
}

/// The long flags that follow the name of a binary, up to a `--`.
fn long_flags<'c>(command: &'c str, binary: &str) -> impl Iterator<Item = &'c str> {
    let is_call = !command.contains("systemctl") && !command.contains("cargo ");
    let words = command.split([' ', '=', '\'', '"', ')']).skip_while(move |word| *word != binary);
    let own = words.take_while(move |word| is_call && *word != "--");
    own.filter(|word| word.starts_with("--") && !["--help", "--version"].contains(word))
}

/// The names of the functions in all sources whose declarations have one of these starts.
fn names_after(starts: &[&str]) -> HashSet<String> {
    let mut names = HashSet::new();
    for source in sources() {
        let rests = starts.iter().flat_map(|start| source.text.split(start).skip(1));
        names.extend(rests.filter_map(|rest| Some(rest.split_once('(')?.0.to_owned())));
    }
    assert!(names.len() > 1_000, "only {} functions were found", names.len());
    names
}

/// Whether the line contains a date of the form 2000-12-31.
fn has_date(line: &str) -> bool {
    let shape = line.replace(|letter: char| letter.is_ascii_digit(), "0");
    shape.match_indices("0000-00-00").any(|(at, _)| line[at..].starts_with("20"))
}

/// The texts between backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The lines outside of code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        is_fenced ^= line.trim_start().starts_with("```");
        !is_fenced && !line.starts_with("    ")
    })
}

/// Whether the target of a link on `page` exists, including its `#anchor`.
fn exists(page: &Source, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let own = Path::new(&page.name);
    let path = root().join(if file.is_empty() { own.to_owned() } else { own.with_file_name(file) });
    path.exists() && (anchor.is_empty() || has_anchor(&read(&path).text, anchor))
}

fn has_anchor(text: &str, anchor: &str) -> bool {
    let mut headings = prose(text).filter(|(_, line)| line.starts_with('#'));
    text.contains(&format!("<a id=\"{anchor}\">"))
        || headings.any(|(_, heading)| anchor_of(heading) == anchor)
}

/// The anchor that GitHub derives from a heading.
fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
}
