//! `ringctl setup`: writes the files of the recommended cluster, in a bundle for each machine. It
//! needs no node, and contacts no machine.

mod contents;
mod credentials;
mod directory;
mod plan;

use std::path::PathBuf;

use clap::ArgGroup;
use ringcache_cluster::SlotRule;
use ringcache_uring::sys;
use serde_json::json;

use crate::answer::quoted;
use crate::bundle::{self, PlannedMachine};
use crate::error::RequestError;
use crate::printer::Printer;
use crate::secret::random_bytes;
use credentials::ClusterSecrets;
use directory::SetupDirectory;
use plan::{APPLICATION, ClusterPlan, NodeSizes};

/// The arguments of the command.
#[derive(clap::Args)]
#[command(group(ArgGroup::new("action").required(true)))]
pub struct SetupArgs {
    /// The host names of a new cluster's machines
    #[arg(group = "action", requires = "memory", value_name = "MACHINE", value_parser = lower_case)]
    machines: Vec<String>,
    /// The memory that the cache may take on each machine, such as 16g
    #[arg(long, value_name = "SIZE", value_parser = plan::parse_memory)]
    memory: Option<u64>,
    /// Place the keys for direct clients with this --client-hashing; proxies need none
    #[arg(long, value_name = "NAME", conflicts_with_all = CHANGES)]
    client: Option<String>,
    /// A third machine for a cluster of two, which only votes
    #[arg(long, value_name = "MACHINE", conflicts_with_all = CHANGES, value_parser = lower_case)]
    witness: Option<String>,
    /// Serve clients on this port at first, because memcached still has the final one
    #[arg(long, value_name = "PORT", conflicts_with_all = CHANGES)]
    interim_port: Option<u16>,
    /// The directory for the bundles and the secrets
    #[arg(long, default_value = "cluster", value_name = "PATH")]
    directory: PathBuf,
    /// Add a machine to the cluster of that directory
    #[arg(long, group = "action", value_name = "MACHINE", value_parser = lower_case)]
    add: Option<String>,
    /// Replace a machine, which may be running or lost
    #[arg(long, group = "action", num_args = 2, value_names = ["OLD", "NEW"])]
    #[arg(action = clap::ArgAction::Set, value_parser = lower_case)]
    replace: Vec<String>,
    /// Leave a machine out of all bundles
    #[arg(long, group = "action", value_name = "MACHINE", value_parser = lower_case)]
    remove: Option<String>,
    /// Write all bundles again, with new certificates, and with a new --memory or flags if given
    #[arg(long, group = "action")]
    renew: bool,
    /// Write all bundles again, without the --interim-port
    #[arg(long, group = "action")]
    final_port: bool,
    /// Further flags for all nodes, such as -t 8
    #[arg(last = true, value_name = "FLAG")]
    flags: Vec<String>,
}

/// The arguments that change an existing cluster.
const CHANGES: [&str; 5] = ["add", "replace", "remove", "renew", "final_port"];

fn lower_case(name: &str) -> Result<String, String> {
    Ok(name.to_ascii_lowercase())
}

impl SetupArgs {
    /// Writes the directory, and prints the next steps. `port` is that of `--port`.
    pub fn run(&self, port: Option<u16>, printer: &Printer) -> Result<(), RequestError> {
        use RequestError::{Failed, Usage};
        let now = sys::unix_millis() / 1000;
        let is_new = !self.machines.is_empty();
        let existing = (!is_new).then(|| SetupDirectory::open(&self.directory));
        let existing = existing.transpose().map_err(Failed)?;
        let mut removed = None;
        let (plan, secrets) = match &existing {
            Some(directory) => {
                let (plan, secrets) = directory.load().map_err(Failed)?;
                removed = self.remove.as_ref().and_then(|name| plan.machine(name)).cloned();
                (self.change(plan, port).map_err(Usage)?, secrets)
            }
            None => {
                let plan = self.new_plan(port).map_err(Usage)?;
                let secrets = ClusterSecrets::generate(&plan.setup, now);
                (plan, secrets.map_err(|error| Failed(error.to_string()))?)
            }
        };
        let sizes = plan.check().map_err(Usage)?;
        let bundles = contents::bundles(&plan, sizes, &secrets, now).map_err(Failed)?;
        let directory = existing.map_or_else(|| SetupDirectory::create(&self.directory), Ok);
        let directory = directory.map_err(Failed)?;
        if is_new {
            directory.save_secrets(&secrets).map_err(Failed)?;
        }
        directory.save(&plan, &bundles, &contents::prometheus_job(&plan)).map_err(Failed)?;
        if let Some(gone) = self.remove.as_ref().or(self.replace.first()) {
            directory.remove_bundle(gone).map_err(Failed)?;
        }
        let result = json!({
            "directory": self.directory.to_string_lossy(),
            "bundles": Vec::from_iter(bundles.iter().map(|(name, _)| format!("{name}.tar"))),
            "node_memory_mib": sizes.memory_mib,
            "client_servers": plan.client.as_ref().map(|_| plan.client_servers()),
        });
        printer.lines_or_result(&self.next_steps(&plan, removed.as_ref(), sizes), &result);
        Ok(())
    }

    fn new_plan(&self, port: Option<u16>) -> Result<ClusterPlan, String> {
        let mut plan = ClusterPlan {
            format: bundle::FORMAT,
            setup: bundle::hexadecimal(&random_bytes::<8>()),
            generation: 1,
            machines: vec![],
            memory_mib: self.memory.expect("clap requires it"),
            port: port.unwrap_or(crate::DEFAULT_PORT),
            client: self.client.clone(),
            flags: self.flags.clone(),
        };
        for name in self.machines.iter().chain(&self.witness) {
            plan.add(PlannedMachine {
                is_witness: self.witness.as_ref() == Some(name),
                interim_port: self.interim_port,
                ..PlannedMachine::new(name, 1)
            })?;
        }
        Ok(plan)
    }

    fn change(&self, mut plan: ClusterPlan, port: Option<u16>) -> Result<ClusterPlan, String> {
        if port.is_some_and(|port| port != plan.port) {
            return Err(format!("the cluster has the port {}, which cannot change", plan.port));
        }
        if !self.renew && (self.memory.is_some() || !self.flags.is_empty()) {
            return Err("all machines have the same memory and flags: use --renew".to_owned());
        }
        plan.generation += 1;
        if let Some(name) = &self.add {
            plan.add(PlannedMachine::new(name, plan.generation))?;
        } else if self.final_port {
            plan.machines.iter_mut().for_each(|machine| machine.interim_port = None);
        } else if let [old, new] = &self.replace[..] {
            plan.replace(old, new)?;
        } else if let Some(name) = &self.remove {
            plan.remove(name)?;
        }
        plan.memory_mib = self.memory.unwrap_or(plan.memory_mib);
        if !self.flags.is_empty() {
            plan.flags.clone_from(&self.flags);
        }
        Ok(plan)
    }

    fn file(&self, name: &str) -> String {
        quoted(&self.directory.join(name).to_string_lossy())
    }

    fn next_steps(
        &self,
        plan: &ClusterPlan,
        removed: Option<&PlannedMachine>,
        sizes: NodeSizes,
    ) -> String {
        let count = plan.holders().count();
        let mut text = format!(
            "Wrote the bundles to {}. Keep that directory: it has the key of the cluster's CA.\n\
             Each of the {count} machines runs two nodes with -m {}.\n",
            quoted(&self.directory.to_string_lossy()),
            sizes.memory_mib,
        );
        if !plan.flags.is_empty() {
            text += &format!("Their further flags: {}\n", plan.flags.join(" "));
        }
        text += "\n";
        let new = self.add.as_ref().or(self.replace.last());
        text += &match (new, removed) {
            (Some(name), _) => format!("Install the new machine:\n{}", self.installation(name)),
            (None, Some(machine)) => removal(plan, &machine.name),
            (None, None) if self.final_port => {
                "On one machine after the other, stop and disable memcached, and run `sudo ringctl \
                 join` with the new bundle.\n"
                    .to_owned()
            }
            (None, None) if self.renew => {
                "Copy each bundle to its machine, and run `sudo ringctl join` with it. Do the same \
                 for the application.\n"
                    .to_owned()
            }
            (None, None) => format!(
                "Run this for each of {}:\n{}",
                plan.names().join(", "),
                self.installation(&plan.machines[0].name)
            ),
        };
        let changed = new.and_then(|name| plan.machine(name)).or(removed);
        let changes_list = changed.is_some_and(|machine| !machine.is_witness);
        if let Some(client) = plan.client.as_ref().filter(|_| changes_list) {
            text +=
                "The clients' list changes. Afterwards, run `join` on the other machines too.\n";
            if client.starts_with("pymemcache") {
                text += "With another list, the nodes will always forward some commands of \
                         pymemcache. A machine that keeps its name avoids that.\n";
            }
        }
        text + "\n" + &self.ways_to_connect(plan)
    }

    fn ways_to_connect(&self, plan: &ClusterPlan) -> String {
        let mut text = String::new();
        if let Some(port) = plan.machines.iter().find_map(|machine| machine.interim_port) {
            text += &format!(
                "Migration:   the nodes serve port {port}, and ringctl needs -p {port}, until you \
                 have\n  followed docs/migrating-from-memcached.md up to `setup --final-port`.\n"
            );
        }
        let through_proxy = format!(
            "join {} on each of its machines, and list only 127.0.0.1:{}.\n",
            self.file(&format!("{APPLICATION}.tar")),
            plan.port
        );
        text += &match &plan.client {
            Some(client) if SlotRule::can_skip_servers(client) => format!(
                "Application: list {}, with the settings\n  for {client} in docs/connecting.md.\n",
                plan.client_servers()
            ),
            Some(client) => format!(
                "Application: list {}.\n  With {client}, a failed machine then loses its hits. \
                 To keep them, use a proxy:\n  {through_proxy}",
                plan.client_servers()
            ),
            None => format!("Application: {through_proxy}"),
        };
        text + &format!(
            "Dashboard:   https://{}/, with any user name and the password in {}.\n\
             Prometheus:  {} has the job.\n",
            plan.addresses(|ports| ports.http)[0],
            self.file(directory::PASSWORD),
            self.file(directory::PROMETHEUS_JOB),
        )
    }

    fn installation(&self, name: &str) -> String {
        format!(
            "  scp ringcached.deb {} {name}:\n  \
             ssh {name} 'sudo apt install -y ./ringcached.deb && sudo ringctl join {name}.tar'\n",
            self.file(&format!("{name}.tar"))
        )
    }
}

fn removal(plan: &ClusterPlan, name: &str) -> String {
    let port =
        if plan.port == crate::DEFAULT_PORT { String::new() } else { format!(" -p {}", plan.port) };
    format!(
        "Run this on another machine, with --evict if the cache is full:\n  \
         sudo ringctl{port} cluster retire {name}\n\
         Then purge ringcached on {name}.\n"
    )
}
