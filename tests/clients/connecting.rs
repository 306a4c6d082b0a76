//! The snippets of docs/connecting.md, as they are written, in their frameworks. Each takes the
//! path that the page's table names, while a machine is killed, loses power, and hangs.

pub mod application;
mod machines;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::scripts::{go, python_with, succeeds};
use crate::server::{Directory, run, skip};
use crate::wait::{await_that, holds_within};
use crate::{peers, script};
use application::{WebApplication, WebProcess};
use machines::{MachineFault, Machines};

const PAGE: &str = include_str!("../../docs/connecting.md");
/// The page promises the hits from this time after a failure on.
const GRACE: Duration = Duration::from_secs(5);
/// The reads from which the hits during a failure are judged.
const READS: u64 = 300;
/// Direct clients may wait for every command to a node that hangs, and make only a few reads.
const HANG_TIME_MAX: Duration = Duration::from_secs(6);

/// The first block of code in a section.
fn snippet(title: &str) -> &'static str {
    let section = PAGE.split_once(&format!("\n## {title}\n")).expect(title).1;
    let block = section.split("```").nth(1).and_then(|block| block.split_once('\n'));
    block.expect("it has code").1
}

/// The `--client-hashing` in the table's row for a section, or `None` if the row names the proxy.
fn hashing_of(title: &str) -> Option<&'static str> {
    let link = format!("](#{}) |", title.to_lowercase().replace(' ', "-"));
    let row = PAGE.lines().find(|line| line.contains(&link)).expect(title);
    let cells = Vec::from_iter(row.split(" | "));
    assert_ne!(cells[4], "not run |");
    (cells[1] == "direct").then(|| cells[2].trim_matches('`'))
}

fn start_ringcache(title: &str) -> Option<Machines> {
    let mut machines = Machines::new()?;
    machines.start_cluster(hashing_of(title));
    if hashing_of(title).is_none() {
        let flags = PAGE.split("OPTIONS=\"").nth(1).and_then(|rest| rest.split_once('"'));
        machines.start_proxy(&flags.expect("the page has a proxy").0.replace('\\', ""));
    }
    Some(machines)
}

#[derive(Debug)]
struct FaultOutcome {
    fault: MachineFault,
    /// The reads of steady rows between [`GRACE`] and the repair.
    reads: u64,
    misses: u64,
    /// The steady rows that are missing after the repair.
    lost: u64,
    stale: Vec<String>,
}

fn suffer_faults(machines: &mut Machines, processes: usize, app: &Command) -> [FaultOutcome; 3] {
    let faults = [(1, MachineFault::Kill), (2, MachineFault::PowerLoss), (0, MachineFault::Hang)];
    faults.map(|(victim, fault)| {
        let command = || machines.on_application_machine(app);
        let mut application = WebApplication::start(&format!("{fault:?}"), processes, command);
        let (reads, misses) = application.serve_during(|steady| {
            let counts = || (steady.reads.load(Relaxed), steady.misses.load(Relaxed));
            await_that("the application reads", || counts().0 >= READS);
            assert_eq!(counts().1, 0, "misses before {fault:?}");
            machines.inflict(victim, fault);
            std::thread::sleep(GRACE);
            let (reads_before, misses_before) = counts();
            // Each direct process loses a command when it tries the dead server again. Among fewer
            // reads, those few would decide the result.
            let has_read = || counts().0 >= reads_before + READS;
            if fault == MachineFault::Hang {
                _ = holds_within(HANG_TIME_MAX, has_read);
            } else {
                await_that("the application reads during the failure", has_read);
            }
            let (reads, misses) = counts();
            machines.repair(victim);
            machines.await_ready();
            (reads - reads_before, misses - misses_before)
        });
        let (lost, stale) = application.finish();
        FaultOutcome { fault, reads, misses, lost, stale }
    })
}

/// Runs `processes` of `app` on the path that the page names for the section `title`.
fn check(title: &str, processes: usize, app: &Command) {
    let Some(mut machines) = start_ringcache(title) else { return };
    if ["Rails", "Java", "Django under WSGI", "Other PHP"].contains(&title) {
        assert_uncompressed(&machines, app);
    }
    if hashing_of(title).is_none() {
        for outcome in suffer_faults(&mut machines, processes, app) {
            println!("{title}: {outcome:?}");
            assert_hits(&outcome);
            assert_eq!((outcome.lost, outcome.stale.len()), (0, 0), "{outcome:?}");
        }
        return;
    }
    WebApplication::start("hashing", 1, || machines.on_application_machine(app));
    assert_eq!(machines.sum_of_stat("ringcache_forwarded"), 0, "the hashing differs");
    let mut control = Machines::new().expect("there is a network already");
    let Some(()) = control.start_memcached() else { return };
    let (outcomes, controls) = std::thread::scope(|scope| {
        let controls = scope.spawn(|| suffer_faults(&mut control, processes, app));
        (suffer_faults(&mut machines, processes, app), controls.join().expect("the control runs"))
    });
    for (outcome, control) in outcomes.iter().zip(&controls) {
        println!("{title}: {outcome:?}\nmemcached: {control:?}");
        assert!(outcome.stale.len() <= control.stale.len() + processes, "{outcome:?} {control:?}");
        if outcome.fault != MachineFault::Hang {
            assert_hits(outcome);
            assert_eq!(outcome.lost, 0, "{outcome:?}");
        }
    }
}

/// The nodes compress values of this size better than a client.
fn assert_uncompressed(machines: &Machines, app: &Command) {
    let value = "x".repeat(3_000);
    let mut process = WebProcess::start(machines.on_application_machine(app));
    let before = machines.sum_of_stat("bytes_read");
    process.request("set", "long", &value);
    assert_eq!(process.request("get", "long", "-").as_ref(), Some(&value));
    let sent = machines.sum_of_stat("bytes_read") - before;
    assert!(sent >= value.len() as u64, "the client has compressed the value to {sent} bytes");
}

fn assert_hits(outcome: &FaultOutcome) {
    assert!(outcome.reads > 0 && outcome.misses * 100 <= outcome.reads * 3, "{outcome:?}");
}

/// A program of `connecting/apps`, whose argument is a file with `code`.
fn interpreted(interpreter: impl AsRef<Path>, name: &str, code: &Path) -> Command {
    let mut command = Command::new(interpreter.as_ref());
    command.arg(script(&format!("connecting/apps/{name}"))).arg(code);
    command
}

/// Writes a program of `connecting/apps` with the snippet in its place.
fn with_snippet(folder: &Directory, name: &str, title: &str) -> PathBuf {
    let source = std::fs::read_to_string(script(&format!("connecting/apps/{name}"))).expect(name);
    folder.write(name, source.replace("// The snippet.", snippet(title)))
}

fn check_php(title: &str, name: &str, library: &str) {
    let probe = format!("new Memcached(); {library}");
    if !succeeds(Command::new("php").args(["-r", &probe])) {
        return skip(&format!("no PHP for {name}"));
    }
    let folder = Directory::create();
    check(title, 24, &interpreted("php", name, &folder.write("snippet.yaml", snippet(title))));
}

#[test]
fn laravel() {
    check_php("Laravel", "laravel.php", "require 'Illuminate/autoload.php';");
}

#[test]
fn symfony() {
    check_php("Symfony", "symfony.php", "require 'Symfony/Bundle/FrameworkBundle/autoload.php';");
}

#[test]
fn php_sessions() {
    check_php("PHP sessions", "sessions.php", "");
}

#[test]
fn other_php() {
    check_php("Other PHP", "plain.php", "");
}

fn check_django(title: &str, interface: &str) {
    let Some(python) = python_with("django, pymemcache") else { return };
    let folder = Directory::create();
    let settings = folder.write("snippet", snippet(title));
    check(title, 8, interpreted(python, "django_site.py", &settings).arg(interface));
}

#[test]
fn django_under_wsgi() {
    check_django("Django under WSGI", "wsgi");
}

#[test]
fn django_under_asgi() {
    check_django("Django under ASGI", "asgi");
}

#[test]
fn openstack() {
    let Some(python) = python_with("oslo_cache, memcache") else { return };
    let folder = Directory::create();
    let config = folder.write("snippet", snippet("OpenStack"));
    check("OpenStack", 4, &interpreted(python, "openstack.py", &config));
}

#[test]
fn rails() {
    if !succeeds(Command::new("ruby").args(["-rlogger", "-rrails", "-rdalli", "-e", ""])) {
        return skip("no Rails with Dalli");
    }
    let folder = Directory::create();
    check("Rails", 4, &interpreted("ruby", "rails.rb", &folder.write("snippet", snippet("Rails"))));
}

#[test]
fn gomemcache() {
    if !succeeds(go().args(["list", "github.com/bradfitz/gomemcache/memcache"])) {
        return skip("no Go with gomemcache");
    }
    let folder = Directory::create();
    let program = folder.path().join("main");
    let built =
        run(go().args(["build", "-o"]).arg(&program).arg(with_snippet(&folder, "main.go", "Go")));
    assert!(built.status.success(), "{built:?}");
    check("Go", 8, &Command::new(program));
}

#[test]
fn spymemcached() {
    let library = "/usr/share/java/spymemcached.jar";
    if !Path::new(library).is_file() || !succeeds(Command::new("javac").arg("-version")) {
        return skip("no Java with spymemcached");
    }
    let folder = Directory::create();
    let source = with_snippet(&folder, "Main.java", "Java");
    let built = run(Command::new("javac").args(["-cp", library]).arg(source));
    assert!(built.status.success(), "{built:?}");
    let classes = format!("{library}:{}", folder.path().display());
    check(
        "Java",
        4,
        Command::new("java").args(["-XX:TieredStopAtLevel=1", "-cp", &classes, "Main"]),
    );
}

#[test]
fn node() {
    let modules = peers().join("node_modules");
    if !modules.join("memcached").is_dir() {
        return skip("no Node with memcached");
    }
    let folder = Directory::create();
    let code = folder.write("snippet", snippet("Node"));
    check("Node", 4, interpreted("node", "node.js", &code).env("NODE_PATH", modules));
}

#[test]
fn dskit() {
    let Some(mut command) = crate::scripts::dskit() else { return };
    let title = "Grafana and Thanos";
    let flags = snippet(title).lines().map(|line| format!("-{}", line.replace(": ", "=")));
    check(title, 4, command.args(flags));
}

#[test]
fn a_crowd_computes_a_missing_value_once() {
    let Some(python) = python_with("django, pymemcache") else { return };
    let Some(machines) = start_ringcache("Django under WSGI") else { return };
    let folder = Directory::create();
    let code = [snippet("Django under WSGI"), snippet("Preventing a stampede")].concat();
    let mut crowd = interpreted(python, "django_site.py", &folder.write("snippet", code));
    let output = run(&mut machines.on_application_machine(crowd.arg("crowd")));
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1 call, 20 values\n", "{output:?}");
}
