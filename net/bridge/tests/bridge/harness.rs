//! What the tests of the bridge need in addition to the test kit.

mod bridge;
mod campaign;
mod database;
pub mod mirror;
mod monitor;
mod node;
pub mod rounds;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ringcache_test_support::server::{Directory, is_root, skip};
use ringcache_test_support::wait::poll;

pub use bridge::Bridge;
pub use campaign::{Scenario, campaign};
pub use database::{Database, Session};
pub use monitor::Monitor;
pub use node::Node;

/// Long enough for a fully loaded machine.
pub const DEADLINE: Duration = Duration::from_secs(120);

/// Polls `condition` until it holds.
#[track_caller]
pub fn wait_for(what: &str, condition: impl FnMut() -> bool) {
    assert!(poll(DEADLINE, condition, |holds| *holds).is_ok(), "timed out waiting for {what}");
}

/// Writes a self-signed `cert.pem` for 127.0.0.1, and its `key.pem`.
pub fn write_certificate(folder: &Directory) {
    let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    folder.write("cert.pem", signed.cert.pem());
    folder.write_secret("key.pem", &signed.signing_key.serialize_pem());
}

/// Bytes that LZ4 cannot compress.
pub fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let word = |at: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), seed);
    let mut noise = Vec::with_capacity(bytes + 8);
    (0..=bytes as u64 / 8).for_each(|at| noise.extend_from_slice(&word(at).to_le_bytes()));
    noise.truncate(bytes);
    noise
}

pub const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Finds a program in `PATH` or in Debian's folders. If it is missing, prints that the test is
/// skipped and returns `None`. With `CI=true` it panics instead.
pub fn installed(program: &str) -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = versions.map(|version| version.path().join("bin"));
    let folders = folders.chain(std::env::split_paths(&path)).chain(["/usr/sbin".into()]);
    or_skip(program, folders.map(|folder| folder.join(program)).find(|path| path.is_file()))
}

/// Like [`installed`], for the folder `name` in `RINGCACHE_PEERS`.
pub fn peer(name: &str) -> Option<PathBuf> {
    let folder = std::env::var_os("RINGCACHE_PEERS").map(|peers| Path::new(&peers).join(name));
    or_skip(name, folder.and_then(|folder| folder.canonicalize().ok()))
}

/// A command that runs the shell script `setup` and then its further arguments, with mounts and
/// processes of their own and with the built programs in `PATH`. `kinds` adds other namespaces,
/// such as `--net`. Like [`installed`] if this machine does not allow that.
pub fn namespace(folder: &Directory, kinds: &[&str], setup: &str) -> Option<Command> {
    let command = || {
        let mut unshare = Command::new("unshare");
        unshare.args((!is_root()).then_some("--map-root-user"));
        unshare.args(["--mount", "--pid", "--kill-child"]).args(kinds).args(["sh", "-ec"]);
        unshare.arg(format!("{setup}; PATH=$0:$PATH; exec \"$@\""));
        unshare.arg(Bridge::program().parent().unwrap()).current_dir(folder.path());
        unshare
    };
    let works = command().arg("true").output().is_ok_and(|output| output.status.success());
    or_skip("support for namespaces", works.then(command))
}

fn or_skip<T>(program: &str, found: Option<T>) -> Option<T> {
    if found.is_none() {
        skip(&format!("{program} is not installed"));
    }
    found
}

/// The first code block in `language` after a heading of docs/bridge.md.
pub fn recipe(heading: &str, language: &str) -> String {
    example("bridge.md", heading, language)
}

/// Like [`recipe`], for any page in docs/.
pub fn example(page: &str, heading: &str, language: &str) -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page);
    let page = std::fs::read_to_string(page).unwrap();
    let (_, section) = page.split_once(&format!("# {heading}\n")).expect("the heading exists");
    let (_, block) = section.split_once(&format!("```{language}\n")).expect("the block exists");
    block.split_once("```").unwrap().0.to_owned()
}
