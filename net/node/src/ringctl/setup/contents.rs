//! The bundles of a plan, and its job for Prometheus.

use std::collections::BTreeMap;

use ringcache_node::peer::credentials::FOR_PROXIES;
use ringcache_replication::secrets::Secrets;

use super::credentials::ClusterSecrets;
use super::plan::{APPLICATION, ClusterPlan, NodeSizes};
use crate::bundle::{self, Bundle, BundleManifest, PlannedMachine};

const MACHINE_UNIT: &str = include_str!("../../../packaging/setup/machine.service");
const NODE_UNIT: &str = include_str!("../../../packaging/setup/node.conf");
const MOUNT_UNIT: &str = include_str!("../../../packaging/setup/memory.mount");
const BACKUP_UNIT: &str = include_str!("../../../packaging/setup/backup.service");
const BACKUP_TIMER: &str = include_str!("../../../packaging/setup/backup.timer");
const PROMETHEUS_JOB: &str = include_str!("../../../packaging/setup/prometheus.yml");

/// How long a stopping primary waits for its replica to restart.
const LEAVE_SECONDS: u32 = 30;
/// With direct clients, a listed node also waits until they have returned to the earlier ones.
const LISTED_LEAVE_SECONDS: u32 = 150;

/// The name and the bundle of each machine, and of the application. `now` is the Unix time.
pub fn bundles(
    plan: &ClusterPlan,
    sizes: NodeSizes,
    secrets: &ClusterSecrets,
    now: u64,
) -> Result<Vec<(String, Bundle)>, String> {
    let bundle_for = |machine: Option<&PlannedMachine>| {
        let host = machine.map(|machine| machine.name.as_str());
        let signed = secrets.sign(&plan.setup, host, now);
        let signed = signed.map_err(|error| format!("the key of the CA is unusable: {error}"))?;
        let mut files = match machine {
            Some(machine) => files_of_machine(plan, machine, sizes, secrets),
            None => files_of_proxy(plan, sizes, secrets)?,
        };
        files.insert(bundle::AUTHORITY, secrets.authority.clone());
        files.insert(bundle::CERTIFICATE, signed.certificate);
        files.insert(bundle::KEY, signed.key);
        let manifest = BundleManifest {
            format: bundle::FORMAT,
            setup: plan.setup.clone(),
            generation: plan.generation,
            valid_from: signed.valid_from,
            valid_until: signed.valid_until,
            machine: machine.cloned(),
            machines: plan.names(),
            port: plan.port,
            memory_mib: plan.memory_mib,
        };
        Ok((host.unwrap_or(APPLICATION).to_owned(), Bundle::new(manifest, files)))
    };
    plan.machines.iter().map(Some).chain([None]).map(bundle_for).collect()
}

fn files_of_machine(
    plan: &ClusterPlan,
    machine: &PlannedMachine,
    sizes: NodeSizes,
    secrets: &ClusterSecrets,
) -> BTreeMap<&'static str, String> {
    let nodes = plan.addresses(|ports| ports.replication).join(",");
    let mut files = BTreeMap::from([
        (bundle::SECRET, secrets.secret.clone()),
        (bundle::PASSWORD, secrets.password.clone()),
        (bundle::MOUNT_UNIT, MOUNT_UNIT.replace("{mebibytes}", &plan.memory_mib.to_string())),
        (bundle::BACKUP_UNIT, BACKUP_UNIT.replace("{nodes}", &nodes)),
        (bundle::BACKUP_TIMER, BACKUP_TIMER.to_owned()),
    ]);
    let mut units = vec![];
    for (at, ports) in machine.nodes(plan.port).into_iter().enumerate() {
        let is_listed = at == 0 && plan.client.is_some();
        let seconds = if is_listed { LISTED_LEAVE_SECONDS } else { LEAVE_SECONDS };
        let unit = NODE_UNIT.replace("{port}", &ports.clients.to_string());
        files.insert(bundle::NODE_UNITS[at], unit.replace("{seconds}", &seconds.to_string()));
        files.insert(bundle::NODE_FLAGS[at], flags_file(&plan.node_flags(machine, at, sizes)));
        units.push(format!("ringcached@{}.service", at + 1));
    }
    files.insert(bundle::MACHINE_UNIT, MACHINE_UNIT.replace("{units}", &units.join(" ")));
    files
}

fn files_of_proxy(
    plan: &ClusterPlan,
    sizes: NodeSizes,
    secrets: &ClusterSecrets,
) -> Result<BTreeMap<&'static str, String>, String> {
    let of_nodes = Secrets::parse(secrets.secret.as_bytes());
    let of_nodes = of_nodes.map_err(|error| format!("the secret is unusable: {error}"))?;
    if of_nodes.is_for_proxies() {
        return Err(format!("the secret is unusable: {FOR_PROXIES}"));
    }
    Ok(BTreeMap::from([
        (bundle::PROXY_SECRET, of_nodes.for_proxies().to_text()),
        (bundle::PROXY_FLAGS, flags_file(&plan.proxy_flags(sizes))),
    ]))
}

fn flags_file(lines: &[String]) -> String {
    format!(
        "# Written by `ringctl setup`. After a change, run `systemctl restart ringcached`.\n\
         OPTIONS=\"{}\"\n",
        lines.join(" \\\n  ")
    )
}

pub fn prometheus_job(plan: &ClusterPlan) -> String {
    PROMETHEUS_JOB.replace("{targets}", &plan.addresses(|ports| ports.http).join(", "))
}
