//! The clients' own test suites, unchanged, as far as they use a server.
//!
//! They expect a memcached on port 11211. So each suite runs in its own network namespace, where
//! that port is always free (`suites/isolated.sh`). `.ci/run peers` unpacks the suites from
//! Python's source distributions.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::scripts::{go, python_with};
use crate::server::{Directory, peer_program, ringcached_path, run_within, skip};
use crate::{peers, script};

/// The longest suite needs 10 seconds on an idle machine.
const SUITE_TIMEOUT: Duration = Duration::from_secs(180);
/// Socket paths in the suites of python-binary-memcached and gomemcache. The second one contains
/// the process id, which is always 1 in a new namespace.
const SOCKETS: [&str; 2] = ["/tmp/memcached.sock", "/tmp/test-gomemcache-1.sock"];

#[test]
fn suites_of_clients_pass() {
    // The suites run one after the other, because they share the sockets.
    if !can_isolate() {
        return;
    }
    let _sockets = Sockets::claim();
    pymemcache();
    pylibmc();
    python_memcached();
    python_binary_memcached();
    gomemcache();
}

fn pymemcache() {
    let Some(python) = python_with("pymemcache.test, faker, zstd, pytest") else { return };
    let arguments = ["-m", "integration", "--pyargs", "pymemcache.test"];
    assert!(passed(pytest(&python).args(arguments)) >= 100);
}

fn pylibmc() {
    let (Some(python), Some(suite)) = (python_with("pylibmc, pytest"), suite("pylibmc-1.8.0"))
    else {
        return;
    };
    let mut command = pytest(&python);
    command.env("PYTHONPATH", script("suites/pylibmc")).args(["-p", "stable_refcounts"]);
    assert!(passed(command.arg(suite.join("tests"))) >= 41);
}

fn python_memcached() {
    let suite = suite("python-memcached-1.62");
    let (Some(python), Some(suite)) = (python_with("memcache, pytest"), suite) else { return };
    // The files import each other, so they must be in a package.
    let directory = Directory::create();
    let package = directory.path().join("tests");
    fs::create_dir(&package).expect("the directory is empty");
    fs::write(package.join("__init__.py"), "").expect("the directory was just created");
    for file in ["test_memcache.py", "test_setmulti.py"] {
        fs::copy(suite.join("tests").join(file), package.join(file))
            .expect("the suite has this file");
    }
    fs::copy(script("suites/memcache/utils.py"), package.join("utils.py"))
        .expect("the file is in this folder");
    assert!(passed(pytest(&python).arg(&package)) >= 26);
}

fn python_binary_memcached() {
    let suite = suite("python_binary_memcached-0.33.0");
    let (Some(python), Some(suite)) = (python_with("bmemcached, trustme, pytest"), suite) else {
        return;
    };
    let mut command = pytest(&python);
    command.env("PYTHONPATH", script("suites/bmemcached")).env("MEMCACHED_HOST", "127.0.0.1");
    assert!(passed(command.args(["-p", "conftest"]).arg(suite.join("test"))) >= 299);
}

fn gomemcache() {
    let directory = Directory::create();
    let program = directory.path().join("gomemcache_suite");
    let package = "github.com/bradfitz/gomemcache/memcache";
    let build = go().args(["test", "-c", "-o"]).arg(&program).arg(package).output();
    if !build.is_ok_and(|output| output.status.success()) {
        return skip("no Go with gomemcache");
    }
    let text = run_isolated(Command::new(&program).arg("-test.v"));
    assert_eq!(text.matches("--- PASS").count(), 2, "{text}");
}

fn pytest(python: &Path) -> Command {
    let mut command = Command::new(python);
    command.args(["-m", "pytest", "-q", "-W", "ignore", "-p", "no:cacheprovider"]);
    command
}

/// Runs pytest and returns the number of passed tests. No test may fail.
fn passed(command: &mut Command) -> usize {
    let text = run_isolated(command);
    let summary = text.lines().last().unwrap_or_default();
    let count = summary
        .split(" passed")
        .next()
        .and_then(|before| before.split_whitespace().last()?.parse().ok());
    count.unwrap_or_else(|| panic!("nothing passed:\n{text}"))
}

/// Runs a suite and a server in a new network namespace, and returns the suite's output.
fn run_isolated(suite: &mut Command) -> String {
    let directory = Directory::create();
    let mut command = unshare();
    command.arg(script("suites/isolated.sh")).arg(directory.path()).arg(ringcached_path());
    command.arg(suite.get_program()).args(suite.get_args());
    command.envs(suite.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = run_within(SUITE_TIMEOUT, &mut command);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{suite:?}:\n{text}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

/// New namespaces, which end with their first process and kill all others.
fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child"]);
    command
}

fn can_isolate() -> bool {
    if peer_program("ip").is_none() {
        return false;
    }
    let can = unshare().args(["ip", "link", "set", "lo", "up"]).output();
    let can = can.is_ok_and(|output| output.status.success());
    if !can {
        skip("no permission to create a network namespace");
    }
    can
}

/// Reserves the paths of [`SOCKETS`].
struct Sockets;

impl Sockets {
    /// Removes the files of killed runs. Panics if another process listens on a path.
    fn claim() -> Sockets {
        for path in SOCKETS {
            assert!(UnixStream::connect(path).is_err(), "another process listens on {path}");
        }
        let sockets = Sockets;
        sockets.remove();
        sockets
    }

    fn remove(&self) {
        for path in SOCKETS {
            // This fails if there is no file.
            let _ = fs::remove_file(path);
        }
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        self.remove();
    }
}

fn suite(name: &str) -> Option<PathBuf> {
    let path = peers().join("suites").join(name);
    if !path.is_dir() {
        skip(&format!("no suite {name}"));
        return None;
    }
    Some(path)
}
