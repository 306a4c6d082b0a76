//! The machines `a`, `b` and `c` of the manual, and one for the application. Each is a network
//! namespace, so the snippets run as they are written.

use std::path::PathBuf;
use std::process::Command;

use ringcache_test_support::network::VirtualNetwork;
use ringcache_test_support::server::{
    Connection, Directory, Launch, Listen, Readiness, Server, ServerAddress, peer_program,
    ringcached_path, skip,
};
use ringcache_test_support::wait::await_that;

const NAMES: [&str; 3] = ["a", "b", "c"];
const APPLICATION: usize = NAMES.len();
const PORT: u16 = 11211;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// Its processes end, and their connections are reset.
    Kill,
    /// It sends no reset, and loses its memory files.
    PowerLoss,
    /// Its processes stop, but its kernel still accepts connections.
    Hang,
}

pub struct Machines {
    /// The servers of each machine.
    servers: Vec<Vec<Server>>,
    network: VirtualNetwork,
    directory: Directory,
}

impl Machines {
    /// Returns `None` if this process may not create networks.
    pub fn new() -> Option<Self> {
        VirtualNetwork::check().inspect_err(|error| skip(&error.to_string())).ok()?;
        let directory = Directory::inside("/dev/shm".as_ref()).expect("a tmpfs");
        let mut network = VirtualNetwork::new(NAMES.len() + 1).expect("it was checked");
        let hosts =
            NAMES.iter().enumerate().map(|(at, name)| format!("{} {name}\n", network.host(at)));
        directory.write("hosts", "127.0.0.1 localhost\n".to_owned() + &String::from_iter(hosts));
        network.resolve_in(directory.path()).expect("the directory exists");
        Some(Self { servers: (0..=APPLICATION).map(|_| Vec::new()).collect(), network, directory })
    }

    /// Starts the control: a memcached on each machine.
    pub fn start_memcached(&mut self) -> Option<()> {
        let program = peer_program("memcached")?;
        (0..APPLICATION).for_each(|at| self.start(at, program.clone(), "-u root -t 1"));
        self.await_ready();
        Some(())
    }

    /// Starts the cluster of docs/production.md. `hashing` is a value of `--client-hashing`.
    pub fn start_cluster(&mut self, hashing: Option<&str>) {
        let entry = |(at, name)| match hashing {
            Some("spymemcached-ketama") => format!("{name}/{}:{PORT}", self.network.host(at)),
            _ => format!("{name}:{PORT}"),
        };
        let list = Vec::from_iter(NAMES.iter().enumerate().map(entry)).join(",");
        let hashing =
            hashing.map(|name| format!("--client-hashing {name} --client-servers {list}"));
        let secret = self.directory.write_secret("secret", "a secret for the nodes of a test");
        let flags = format!(
            "-v -t 1 -m 32 --compress -e {{node}}.memory --keep always --replicas 1 \
             --cluster a:12211,b:12211,c:12211,a:12212,b:12212,c:12212 \
             --cluster-dir {{node}}.votes --replication-secret {} {}",
            secret.display(),
            hashing.unwrap_or_default()
        );
        for (at, name) in NAMES.iter().enumerate() {
            for port in [PORT, PORT + 1] {
                self.start(at, ringcached_path(), &format!("{flags} -p {port} --machine {name}"));
            }
        }
        self.await_ready();
    }

    /// Starts a proxy on the application's machine. Its files in /etc/ringcache are created here.
    pub fn start_proxy(&mut self, flags: &str) {
        let folder = self.directory.path().display().to_string();
        let files = ["secret", "proxy.secret"].map(|name| format!("{folder}/{name}"));
        self.servers[0][0].control(&["secret", "proxy", &files[0], &files[1]]);
        self.start(APPLICATION, ringcached_path(), &flags.replace("/etc/ringcache", &folder));
        let proxy = &self.servers[APPLICATION][0];
        await_that("the proxy has routes", || {
            proxy.admin.status().is_ok_and(|status| status["proxy"]["cluster"].is_string())
        });
    }

    fn start(&mut self, at: usize, program: PathBuf, flags: &str) {
        let flags = Vec::from_iter(flags.split_whitespace());
        let launch = Launch {
            is_ringcached: program == ringcached_path(),
            wrapper: self.network.wrapper(at),
            // The kit cannot connect to it, so `await_ready` waits for it.
            listen: Listen::Given(ServerAddress::loopback(PORT)),
            readiness: Readiness::ListsPorts,
            name: format!("machine{at}-{}", self.servers[at].len()),
            ..Launch::new(program, self.directory.clone(), &flags)
        };
        self.servers[at].push(Server::start(launch));
    }

    fn connect(&self, at: usize) -> Option<Connection> {
        let open = || Ok(Connection::open(&ServerAddress::loopback(PORT)).ok());
        self.network.inside(at, open).expect("the namespace exists")
    }

    /// Waits until all servers answer, and a cluster can lose a machine again.
    pub fn await_ready(&self) {
        for at in 0..APPLICATION {
            await_that("a server listens", || self.connect(at).is_some());
            for node in self.servers[at].iter().filter(|server| server.launch.is_ringcached) {
                await_that("a node answers", || node.admin.status().is_ok());
                node.control(&["cluster", "wait"]);
            }
        }
    }

    /// The sum over the servers that clients may list, including a proxy.
    pub fn sum_of_stat(&self, name: &str) -> u64 {
        let count = |at| self.connect(at)?.stat("stats", name)?.parse::<u64>().ok();
        let of_nodes = (0..APPLICATION).map(|at| count(at).expect("a node answers"));
        of_nodes.chain(count(APPLICATION)).sum()
    }

    pub fn inflict(&mut self, at: usize, fault: MachineFault) {
        if fault == MachineFault::PowerLoss {
            self.network.set_connected(at, false).expect("the link exists");
        }
        for server in &mut self.servers[at] {
            match fault {
                MachineFault::Kill => server.kill(),
                MachineFault::PowerLoss => {
                    server.kill();
                    _ = std::fs::remove_file(server.launch.file("memory"));
                }
                MachineFault::Hang => server.set_suspended(true),
            }
        }
    }

    pub fn repair(&mut self, at: usize) {
        self.network.set_connected(at, true).expect("the link exists");
        for server in &mut self.servers[at] {
            if server.is_started() {
                server.set_suspended(false);
            } else {
                server.restart();
            }
        }
    }

    /// `command`, on the application's machine.
    pub fn on_application_machine(&self, command: &Command) -> Command {
        let wrapper = self.network.wrapper(APPLICATION);
        let mut wrapped = Command::new(&wrapper[0]);
        wrapped.args(&wrapper[1..]).arg(command.get_program()).args(command.get_args());
        wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        wrapped
    }
}
