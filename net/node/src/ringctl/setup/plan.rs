//! The machines and the flags of a cluster, as `ringctl setup` remembers them.

use std::ffi::OsString;
use std::net::Ipv4Addr;

use clap::parser::ValueSource;
use ringcache_node::config::{self, Config, StartMode};
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

use crate::bundle::{self, NodePorts, PlannedMachine, RETIRED_MAX};

/// The name of the bundle for the machines of the application.
pub const APPLICATION: &str = "application";
/// All nodes must fit into the list with which a cluster is formed.
const MACHINES_MAX: usize = ringcache_cluster::limits::FOUNDERS_MAX / 2;
const NODE_MIB_MIN: u64 = 16;
/// The flags that an operator may override.
const DEFAULT_FLAGS: &str = "-c 4096 --compress --replicas 1";
/// The beginnings of the long names of the flags that an operator may not give.
const OWN_FLAGS: [&str; 22] = [
    "admin-socket",
    "advertise",
    "check",
    "client-",
    "cluster",
    "daemon",
    "help",
    "http",
    "keep",
    "listen",
    "machine",
    "memory-",
    "pidfile",
    "port",
    "proxy",
    "replication-port",
    "replication-secret",
    "replication-tls",
    "unix-socket",
    "user",
    "witness",
    "zone",
];

/// All that distinguishes one cluster from another, except for its secrets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterPlan {
    pub format: u32,
    /// A random ID.
    pub setup: String,
    /// Rises with each run of `ringctl setup`.
    pub generation: u64,
    pub machines: Vec<PlannedMachine>,
    /// The memory that the nodes of one machine can take.
    pub memory_mib: u64,
    /// The port for clients of each machine's first node.
    pub port: u16,
    /// The value of `--client-hashing`.
    pub client: Option<String>,
    /// Further flags of all nodes.
    pub flags: Vec<String>,
}

/// The `-m` of each node and the `-I` that follow from a plan.
#[derive(Clone, Copy)]
pub struct NodeSizes {
    pub memory_mib: u64,
    item_bytes: u64,
}

impl NodeSizes {
    /// The `-m` of a process that holds no records.
    fn least_mib(self) -> u64 {
        NODE_MIB_MIN.max((2 * self.item_bytes).div_ceil(1 << 20))
    }
}

impl ClusterPlan {
    pub fn add(&mut self, machine: PlannedMachine) -> Result<(), String> {
        self.check_new_name(&machine.name)?;
        self.machines.push(machine);
        Ok(())
    }

    /// The new machine gets the same place in the clients' list.
    pub fn replace(&mut self, old: &str, new: &str) -> Result<(), String> {
        let at = self.position(old)?;
        if old == new {
            return Err(format!(
                "a machine that keeps its name needs no change: install {old}.tar"
            ));
        }
        self.check_new_name(new)?;
        let machine = &mut self.machines[at];
        machine.replaces.insert(0, std::mem::replace(&mut machine.name, new.to_owned()));
        machine.replaces.truncate(RETIRED_MAX);
        machine.since = self.generation;
        Ok(())
    }

    pub fn remove(&mut self, name: &str) -> Result<(), String> {
        self.machines.remove(self.position(name)?);
        Ok(())
    }

    pub fn machine(&self, name: &str) -> Option<&PlannedMachine> {
        self.position(name).ok().map(|at| &self.machines[at])
    }

    fn position(&self, name: &str) -> Result<usize, String> {
        let position = self.machines.iter().position(|machine| machine.name == name);
        position
            .ok_or_else(|| format!("{name} is none of the machines {}", self.names().join(", ")))
    }

    fn check_new_name(&self, name: &str) -> Result<(), String> {
        let is_local = name == "localhost"
            || name.parse().is_ok_and(|ip: Ipv4Addr| ip.is_loopback() || ip.is_unspecified());
        let is_name = DnsName::try_from(name).is_ok() && !name.ends_with('.') && name.len() <= 200;
        if !is_name && name.parse::<Ipv4Addr>().is_err() {
            Err(format!("{name:?} is neither a host name nor an IPv4 address"))
        } else if is_local {
            Err(format!("other machines cannot reach {name}: use the machine's own name"))
        } else if name == APPLICATION {
            Err(format!("{name}.tar is the bundle of the application: use the machine's full name"))
        } else if self.position(name).is_ok() {
            Err(format!("the cluster has the machine {name} already"))
        } else {
            Ok(())
        }
    }

    pub fn names(&self) -> Vec<String> {
        self.machines.iter().map(|machine| machine.name.clone()).collect()
    }

    /// The machines that hold records.
    pub fn holders(&self) -> impl Iterator<Item = &PlannedMachine> {
        self.machines.iter().filter(|machine| !machine.is_witness)
    }

    /// `HOST:PORT` for the first node of each machine, and then for the second ones.
    pub fn addresses(&self, port: impl Fn(NodePorts) -> u16) -> Vec<String> {
        let at_position = |at: usize| {
            let machines = self.machines.iter();
            machines.filter_map(move |machine| Some((machine, *machine.nodes(self.port).get(at)?)))
        };
        let all = at_position(0).chain(at_position(1));
        all.map(|(machine, ports)| format!("{}:{}", machine.name, port(ports))).collect()
    }

    /// The list of direct clients.
    pub fn client_servers(&self) -> String {
        let servers = self.holders().map(|machine| format!("{}:{}", machine.name, self.port));
        Vec::from_iter(servers).join(",")
    }

    /// Checks the plan as a whole, and divides the memory of a machine between its nodes.
    pub fn check(&self) -> Result<NodeSizes, String> {
        self.check_machines()?;
        self.check_flags()?;
        self.check_client()?;
        // Each node has at most this number of workers by default.
        let mut lines = vec!["-t 4".to_owned()];
        let half = NodeSizes { memory_mib: (self.memory_mib / 2).max(NODE_MIB_MIN), item_bytes: 0 };
        lines.extend(self.node_flags(&self.machines[0], 0, half));
        let config = parse(&lines)?;
        if !config.flash.files.is_empty() {
            return Err(
                "each node needs its own flash file: add ext_path to its flags later".into()
            );
        }
        let budget = config.budget();
        let sizes = NodeSizes {
            memory_mib: budget.largest_within(self.memory_mib << 19) >> 20,
            item_bytes: budget.item_bytes,
        };
        if sizes.memory_mib < sizes.least_mib() {
            let least = (2 * budget.total(sizes.least_mib() << 20)) >> 20;
            let given = self.memory_mib;
            return Err(format!(
                "--memory {given}m is too little: two nodes need {least}m or more"
            ));
        }
        for machine in &self.machines {
            parse(&self.node_flags(machine, 0, sizes))?;
        }
        Ok(sizes)
    }

    fn check_machines(&self) -> Result<(), String> {
        let http_ports = 9149..=9151;
        let is_port_free = (1024..64_535).contains(&self.port)
            && !http_ports.contains(&self.port)
            && !http_ports.contains(&(self.port + 1000));
        let is_usable = |port: u16| {
            let final_ports = PlannedMachine::new("", 0).nodes(self.port);
            port >= 1024
                && final_ports
                    .iter()
                    .all(|node| ![node.clients, node.replication, node.http].contains(&port))
        };
        Err(match (self.holders().count(), self.machines.len()) {
            (..2, _) => "replicas need a second machine, and failovers a third one or --witness \
                         NAME. For one machine, the package's node is enough"
                .to_owned(),
            (_, 2) => "two machines cannot tell a failure from a broken network: add a third one, \
                       or a small machine that only votes, with --witness NAME"
                .to_owned(),
            (_, count) if count > MACHINES_MAX => {
                format!("`ringctl setup` is for at most {MACHINES_MAX} machines")
            }
            _ if !is_port_free => {
                "--port must be 1024 to 64534, and leave 9150 and 9151 to the dashboard".to_owned()
            }
            _ if !self
                .machines
                .iter()
                .filter_map(|machine| machine.interim_port)
                .all(is_usable) =>
            {
                "--interim-port must be 1024 or more, and none of the nodes' other ports".to_owned()
            }
            _ => return Ok(()),
        })
    }

    /// Java hashes the address behind each name, which only the application's machines may know.
    fn check_client(&self) -> Result<(), String> {
        let named = self.holders().find(|machine| machine.name.parse::<Ipv4Addr>().is_err());
        match (self.client.as_deref(), named) {
            (Some("spymemcached-ketama"), Some(machine)) => Err(format!(
                "spymemcached hashes the address behind each name: give the IPv4 address of {}, \
                 here and in the application",
                machine.name
            )),
            _ => Ok(()),
        }
    }

    fn check_flags(&self) -> Result<(), String> {
        let is_plain =
            |letter: char| letter.is_ascii_alphanumeric() || "-_.,:/=+@".contains(letter);
        let mut words = self.flags.iter().chain(&self.client);
        if let Some(word) = words.find(|word| word.is_empty() || !word.chars().all(is_plain)) {
            return Err(format!("{word:?} has characters that a file of flags cannot hold"));
        }
        let command = config::command_line().no_binary_name(true);
        // `parse` has better messages for invalid flags.
        let Ok(given) = command.try_get_matches_from(&self.flags) else { return Ok(()) };
        let names = given.ids().map(|id| id.as_str());
        for name in names.filter(|name| given.value_source(name) == Some(ValueSource::CommandLine))
        {
            if name == "rest" {
                return Err("only flags of ringcached may follow `--`".to_owned());
            } else if OWN_FLAGS.iter().any(|own| name.starts_with(own)) {
                return Err(format!("`ringctl setup` cannot give --{name} to all nodes"));
            }
        }
        Ok(())
    }

    /// The flags of the node at position `at` of a machine, in lines.
    pub fn node_flags(&self, machine: &PlannedMachine, at: usize, sizes: NodeSizes) -> Vec<String> {
        let ports @ NodePorts { clients, replication, http } = machine.nodes(self.port)[at];
        let mut lines = vec![if machine.is_witness {
            format!("-p {clients} -m {} {DEFAULT_FLAGS} --witness", sizes.least_mib())
        } else {
            let file = format!("-e /run/ringcache/memory-{} --keep always", at + 1);
            format!("-p {clients} -m {} {DEFAULT_FLAGS} {file}", sizes.memory_mib)
        }];
        lines.push(format!("--cluster {}", self.addresses(|ports| ports.replication).join(",")));
        if Some(clients) == machine.interim_port {
            lines.push(format!(
                "--replication-port {replication} --cluster-dir {}",
                ports.state_directory()
            ));
        }
        if let Some(client) = &self.client {
            lines.push(format!(
                "--client-hashing {client} --client-servers {}",
                self.client_servers()
            ));
        }
        lines.extend(credential_flags(bundle::SECRET));
        lines.push(format!("--http 0.0.0.0:{http} --http-password /{}", bundle::PASSWORD));
        lines.extend((!self.flags.is_empty()).then(|| self.flags.join(" ")));
        lines
    }

    /// The flags of a proxy, in lines.
    pub fn proxy_flags(&self, sizes: NodeSizes) -> Vec<String> {
        let mut first = format!("--proxy -p {} -t 1 -m {} -c 4096", self.port, sizes.least_mib());
        if sizes.item_bytes > 1 << 20 {
            first += &format!(" -I {}", sizes.item_bytes);
        }
        let nodes = format!("--cluster {}", self.addresses(|ports| ports.replication).join(","));
        [first, nodes].into_iter().chain(credential_flags(bundle::PROXY_SECRET)).collect()
    }
}

fn credential_flags(secret: &str) -> [String; 2] {
    use bundle::{AUTHORITY, CERTIFICATE, KEY};
    [
        format!("--replication-secret /{secret} --replication-tls-ca /{AUTHORITY}"),
        format!("--replication-tls-cert /{CERTIFICATE} --replication-tls-key /{KEY}"),
    ]
}

/// Reads a size as `-m` does, and returns its mebibytes.
pub fn parse_memory(text: &str) -> Result<u64, String> {
    let is_size = text.starts_with(|first: char| first.is_ascii_digit()) && !text.contains(' ');
    let config = parse(&[format!("-t 1 -I 1k -m {text}")]).ok().filter(|_| is_size);
    config.map(|config| config.memory.bytes >> 20).ok_or("write a size, such as 16g".to_owned())
}

/// Reads flags as `ringcached` does.
fn parse(lines: &[String]) -> Result<Config, String> {
    let words = lines.iter().flat_map(|line| line.split(' '));
    match Config::from_args(["ringcached"].into_iter().chain(words).map(OsString::from), &|_| None)
    {
        Ok(StartMode::Serve(config)) => Ok(config),
        Ok(StartMode::Print(_)) => Err("these flags start no node".to_owned()),
        Err(error) => {
            let reason = error.to_string().replace('\n', " ");
            Err(format!("the nodes would refuse their flags: {}", reason.trim()))
        }
    }
}
