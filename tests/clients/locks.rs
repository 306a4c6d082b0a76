//! The recipes in docs/recipes as written, and the lock classes of frameworks.
//!
//! Each recipe has a program `locks/contender.*`, which answers one line for each command:
//!
//! | command | answer |
//! |---|---|
//! | `acquire KEY TTL WAIT`, `permit NAME PERMITS TTL WAIT` | a token, `none` or `error ...` |
//! | `renew`, `release`, `left` | `renewed` or `failed`; `released`; the seconds that are left |
//! | `lead KEY TTL` | the token at each step, which waits for `continue` or `stop`; then `ended` |

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use crate::cluster::in_cluster_with;
use crate::script;
use crate::scripts::{python_with, succeeds};
use crate::server::{Server, run, skip};

const SETTINGS: [&str; 4] = ["--lock-prefix", "lock:", "--lock-ttl-max", "300"];
/// Only a failing test waits this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A client and a protocol for which there is a recipe.
struct Recipe {
    name: &'static str,
    interpreter: String,
    program: &'static str,
    protocol: &'static str,
}

/// A process that runs a recipe.
struct Contender {
    child: Child,
    answers: Receiver<String>,
}

#[test]
fn recipes_hold_their_locks() {
    let recipes = &installed_recipes();
    in_cluster_with(&SETTINGS, Server::ringcached, |nodes| {
        let everybody = || {
            let pairs = recipes.iter().zip(nodes.iter().cycle());
            Vec::from_iter(pairs.map(|(recipe, node)| recipe.start(node.port())))
        };
        thread::scope(|scope| {
            for recipe in recipes {
                let named = || thread::Builder::new().name(recipe.name.into());
                let cases = [
                    a_leader_stays_until_it_resigns,
                    a_paused_leader_is_replaced,
                    an_owner_handles_errors,
                ];
                for case in cases {
                    named().spawn_scoped(scope, move || case(recipe, nodes)).unwrap();
                }
            }
            a_lock_has_one_owner_and_growing_tokens(everybody());
            a_semaphore_admits_its_number_of_owners(everybody());
        });
    });
}

fn a_lock_has_one_owner_and_growing_tokens(contenders: Vec<Contender>) {
    let tokens = Mutex::new(Vec::new());
    contend(contenders, "acquire lock:shared 60 50", 1, |token| tokens.lock().unwrap().push(token));
    let tokens = tokens.into_inner().unwrap();
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

fn a_semaphore_admits_its_number_of_owners(mut contenders: Vec<Contender>) {
    // The second round fails only if all recipes use the same keys.
    let permit = format!("permit lock:pool {} 60 0", contenders.len());
    contenders.iter_mut().for_each(|contender| _ = contender.token(&permit));
    contenders.iter_mut().for_each(|contender| assert_eq!(contender.ask(&permit), "none"));
    contend(contenders, "permit lock:pair 2 60 50", 2, |_| {});
}

/// All contenders repeat `command` at once. At most `permits` of them may succeed at a time.
fn contend(contenders: Vec<Contender>, command: &str, permits: usize, work: impl Fn(u64) + Sync) {
    let (owners, work) = (&AtomicUsize::new(0), &work);
    thread::scope(|scope| {
        for mut contender in contenders {
            scope.spawn(move || {
                for _ in 0..10 {
                    let token = contender.token(command);
                    assert!(owners.fetch_add(1, SeqCst) < permits, "too many owners: {command}");
                    work(token);
                    assert_eq!(contender.ask("renew"), "renewed");
                    thread::sleep(Duration::from_millis(5));
                    owners.fetch_sub(1, SeqCst);
                    assert_eq!(contender.ask("release"), "released");
                    // Otherwise the same process would win until it has finished.
                    thread::sleep(Duration::from_millis(20));
                }
            });
        }
    });
}

fn a_leader_stays_until_it_resigns(recipe: &Recipe, nodes: &[Server]) {
    let [mut leader, mut rival] = [0, 1].map(|node| recipe.start(nodes[node].port()));
    let lead = format!("lead lock:leader:{} 4", recipe.name);
    let token = leader.token(&lead);
    rival.send(&lead);
    // Without renewals, the lock would have expired by then.
    let until = Instant::now() + Duration::from_millis(5200);
    while Instant::now() < until {
        thread::sleep(Duration::from_millis(100));
        assert_eq!(leader.token("continue"), token);
        assert!(rival.answers.try_recv().is_err(), "two leaders");
    }
    assert_eq!(leader.ask("stop"), "ended");
    assert_ne!(current_token(&nodes[2], &format!("lock:leader:{}", recipe.name)), Some(token));
    assert!(rival.answer().parse::<u64>().unwrap() > token);
}

fn a_paused_leader_is_replaced(recipe: &Recipe, nodes: &[Server]) {
    let [mut paused, mut rival] = [1, 2].map(|node| recipe.start(nodes[node].port()));
    let key = format!("lock:paused:{}", recipe.name);
    let old = paused.token(&format!("lead {key} 3"));
    let new = rival.token(&format!("lead {key} 60"));
    assert!(new > old);
    assert_eq!(paused.ask("continue"), "ended");
    assert_eq!(current_token(&nodes[0], &key), Some(new), "a late release has freed the lock");
}

fn an_owner_handles_errors(recipe: &Recipe, nodes: &[Server]) {
    an_owner_notices_losses_and_mistakes(recipe, &nodes[2]);
    an_acquisition_survives_a_lost_reply(recipe, &nodes[0]);
}

fn an_owner_notices_losses_and_mistakes(recipe: &Recipe, node: &Server) {
    let (mut owner, key) = (recipe.start(node.port()), format!("lock:lost:{}", recipe.name));
    let left = |owner: &mut Contender| owner.ask("left").parse::<f64>().unwrap();
    let token = owner.token(&format!("acquire {key} 100 0"));
    assert_eq!(current_token(node, &key), Some(token));
    assert!((1.0..99.0).contains(&left(&mut owner)));
    assert_eq!(node.connect().ask(&format!("delete {key}")), "DELETED");
    assert_eq!(owner.ask("renew"), "failed");
    assert_eq!(left(&mut owner), 0.0);
    // These errors are permanent, so the recipe must not wait.
    for mistake in [format!("{key} 301"), format!("{key} 0"), format!("plain:{key} 10")] {
        let answer = owner.ask(&format!("acquire {mistake} 1000"));
        assert!(answer.starts_with("error"), "{mistake}: {answer}");
    }
}

fn an_acquisition_survives_a_lost_reply(recipe: &Recipe, node: &Server) {
    let key = format!("lock:doubt:{}", recipe.name);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut owner = recipe.start(listener.local_addr().unwrap().port());
    owner.send(&format!("acquire {key} 300 50"));
    let connections =
        || (listener.accept().unwrap().0, TcpStream::connect(("127.0.0.1", node.port())).unwrap());
    let (mut client, mut server) = connections();
    let mut bytes = [0; 1024];
    // Dalli begins with a request for the version.
    loop {
        let length = client.read(&mut bytes).unwrap();
        let is_add = String::from_utf8_lossy(&bytes[..length]).contains(&key);
        server.write_all(&bytes[..length]).unwrap();
        let length = server.read(&mut bytes).unwrap();
        if is_add {
            break;
        }
        client.write_all(&bytes[..length]).unwrap();
    }
    let granted = current_token(node, &key).unwrap();
    drop(client);
    let (client, server) = connections();
    for (mut from, mut to) in
        [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)]
    {
        thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
    }
    assert_eq!(owner.answer(), granted.to_string());
}

/// The flags that the guide gives for the frameworks of a language.
fn flags_of(language: &str) -> Vec<&'static str> {
    let (guide, comment) = (include_str!("../../docs/locks.md"), format!("# {language}"));
    let line = guide.lines().find_map(|line| line.strip_suffix(&comment)).expect(language);
    line.split_whitespace().skip_while(|word| !word.starts_with("--lock")).collect()
}

#[test]
fn frameworks_work_with_the_flags_of_the_guide() {
    let passes = |command: &mut Command, node: &Server, protocol: &str| {
        let output = run(command.args([&node.port().to_string(), protocol]));
        assert!(output.status.success() && output.stdout.ends_with(b"ok\n"), "{output:?}");
    };
    let modules = "django, dogpile.cache, pylibmc, pymemcache, sherlock, tooz";
    if let Some(python) = python_with(modules) {
        in_cluster_with(&flags_of("Python"), Server::ringcached, |nodes| {
            passes(Command::new(&python).arg(script("locks/frameworks.py")), &nodes[0], "text");
        });
    }
    let probe = "require 'Illuminate/Cache/autoload.php'; \
                 require 'Symfony/Component/Lock/autoload.php'; new Memcached();";
    if !succeeds(Command::new("php").args(["-r", probe])) {
        return skip("no PHP with memcached, Symfony's Lock and Laravel's Cache");
    }
    in_cluster_with(&flags_of("PHP"), Server::ringcached, |nodes| {
        for protocol in ["text", "binary"] {
            passes(Command::new("php").arg(script("locks/frameworks.php")), &nodes[0], protocol);
        }
    });
}

fn current_token(node: &Server, key: &str) -> Option<u64> {
    let reply = node.connect().ask(&format!("mg {key} c"));
    (reply != "EN").then(|| reply.trim_start_matches("HD c").parse().expect(&reply))
}

fn installed_recipes() -> Vec<Recipe> {
    let with = |interpreter: &str, probe: [&str; 2]| {
        let found = succeeds(Command::new(interpreter).args(probe)).then(|| interpreter.to_owned());
        if found.is_none() {
            skip(&format!("no {interpreter} with a memcached client"));
        }
        found
    };
    let python = python_with("pymemcache").map(|path| path.display().to_string());
    let php = with("php", ["-r", "new Memcached();"]);
    let all = [
        ("python", python, "locks/contender.py", "text"),
        ("php-text", php.clone(), "locks/contender.php", "text"),
        ("php-binary", php, "locks/contender.php", "binary"),
        ("ruby", with("ruby", ["-e", "require 'dalli'"]), "locks/contender.rb", "binary"),
    ];
    Vec::from_iter(all.into_iter().filter_map(|(name, interpreter, program, protocol)| {
        Some(Recipe { name, interpreter: interpreter?, program, protocol })
    }))
}

impl Recipe {
    fn start(&self, port: u16) -> Contender {
        let mut command = Command::new(&self.interpreter);
        command.arg(script(self.program)).args([&port.to_string(), self.protocol]);
        command.env("PYTHONPATH", script("../../docs/recipes")).env("PYTHONDONTWRITEBYTECODE", "1");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, answers)) = (child.stdout.take().unwrap(), mpsc::channel());
        let mut lines = BufReader::new(output).lines().map_while(Result::ok);
        thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        Contender { child, answers }
    }
}

impl Contender {
    fn send(&mut self, command: &str) {
        self.child.stdin.as_mut().unwrap().write_all(format!("{command}\n").as_bytes()).unwrap();
    }

    #[track_caller]
    fn answer(&self) -> String {
        self.answers.recv_timeout(ANSWER_TIMEOUT).expect("the contender answers")
    }

    #[track_caller]
    fn ask(&mut self, command: &str) -> String {
        self.send(command);
        self.answer()
    }

    #[track_caller]
    fn token(&mut self, command: &str) -> u64 {
        let answer = self.ask(command);
        answer.parse().expect(&answer)
    }
}

impl Drop for Contender {
    fn drop(&mut self) {
        // Both fail only if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
