//! `ringctl join`: installs a bundle of `ringctl setup`, and starts its nodes or its proxy. Nothing
//! changes before all checks have passed, and an interrupted run can be repeated.

mod changes;
mod checks;
mod entering;
mod system;

use std::fs;
use std::path::PathBuf;

use ringcache_node::files;
use ringcache_uring::sys;
use serde_json::json;

use crate::bundle::{self, Bundle, BundleManifest};
use crate::error::RequestError;
use crate::printer::Printer;
use changes::FileChanges;
use entering::EntryOutcome;
use system::{SERVICE, systemctl};

/// A successful run writes this file, so that later runs drain no nodes. It contains the generation
/// in which the machine was added.
const JOINED_MARK: &str = "/etc/ringcache/joined";

/// The arguments of the command.
#[derive(clap::Args)]
pub struct JoinArgs {
    /// The file that `ringctl setup` has written for this machine
    bundle: PathBuf,
    /// Check the machine, show the changes, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl JoinArgs {
    pub fn run(&self, printer: &Printer) -> Result<(), RequestError> {
        let refused = |reason| RequestError::Failed(format!("{reason}. Nothing was changed"));
        let (bundle, changes) = self.check().map_err(refused)?;
        let manifest = &bundle.manifest;
        printer.announce(&describe(&changes));
        let mark = format!("{}\n", manifest.machine.as_ref().map_or(0, |machine| machine.since));
        let is_marked = fs::read_to_string(JOINED_MARK).is_ok_and(|found| found == mark);
        let has_joined = is_marked && !changes.is_first;
        let mut entry = EntryOutcome::Ready;
        if !self.dry_run {
            install(&bundle, &changes).map_err(RequestError::Failed)?;
            entry = entering::start_all(manifest, has_joined, printer)?;
            apply_to_running_nodes(manifest, &changes)?;
            let marked = fs::write(JOINED_MARK, mark);
            marked.map_err(|error| RequestError::Failed(format!("{JOINED_MARK}: {error}")))?;
        }
        let mut outcome = match entry {
            _ if self.dry_run => "All checks have passed. Nothing was changed.".to_owned(),
            EntryOutcome::Ready if has_joined => outcome_of_update(&changes).to_owned(),
            _ => outcome_of_entry(manifest, &entry),
        };
        if changes.has_new_flags() && !self.dry_run {
            outcome += "\nThe new flags apply after `systemctl restart ringcached`.";
        }
        let is_flags =
            |path: &&&str| bundle::NODE_FLAGS.contains(path) || **path == bundle::PROXY_FLAGS;
        for path in changes.kept.iter().filter(is_flags) {
            outcome +=
                &format!("\n/{path} was edited, so it has not got the bundle's flags and memory.");
        }
        let absolute = |paths: &[&str]| Vec::from_iter(paths.iter().map(|path| format!("/{path}")));
        let missing = if let EntryOutcome::WaitsFor(names) = &entry { &names[..] } else { &[] };
        let result = json!({
            "written": absolute(&changes.written),
            "kept": absolute(&changes.kept),
            "waits_for": missing,
            "is_degraded": matches!(entry, EntryOutcome::OthersDown(_)),
            "needs_restart": changes.has_new_flags(),
            "is_dry_run": self.dry_run,
        });
        printer.lines_or_result(&outcome, &result);
        Ok(())
    }

    fn check(&self) -> Result<(Bundle, FileChanges), String> {
        checks::check_installation()?;
        let shown = self.bundle.display();
        let bytes = files::read(&self.bundle, bundle::BYTES_MAX);
        let bytes =
            bytes.map_err(|error| format!("{shown} cannot be read as a bundle: {error}"))?;
        let bundle = Bundle::from_tar(&bytes).map_err(|error| format!("{shown}: {error}"))?;
        let present = system::read_present(&bundle)?;
        let changes = FileChanges::of(&bundle, &present)?;
        checks::check_clock(&bundle.manifest, sys::unix_millis() / 1000)?;
        checks::check_memory(&bundle.manifest)?;
        if changes.is_first {
            checks::check_names(&bundle.manifest)?;
            checks::check_ports(&bundle.manifest)?;
        } else if changes.has_new_port {
            checks::check_port(bundle.manifest.port)?;
        }
        Ok((bundle, changes))
    }
}

fn describe(changes: &FileChanges) -> String {
    let mut text = String::new();
    if changes.is_first && system::succeeds(&["is-active", SERVICE]) {
        text += "stop   the package's single node, whose records are lost\n";
    }
    if changes.has_new_port {
        text +=
            "stop   the nodes, which keep their records, and start them with their final port\n";
    }
    text.extend(changes.written.iter().map(|path| format!("write  /{path}\n")));
    text.extend(changes.kept.iter().map(|path| format!("keep   /{path}, which was edited\n")));
    if changes.is_first {
        text += &format!("start  {SERVICE}, also at each boot\n");
    }
    text
}

fn install(bundle: &Bundle, changes: &FileChanges) -> Result<(), String> {
    if changes.is_first {
        systemctl(&["disable", "--now", SERVICE])?;
        files::remove(JOINED_MARK.as_ref()).map_err(|error| format!("{JOINED_MARK}: {error}"))?;
    } else if changes.has_new_port {
        systemctl(&["stop", SERVICE, "ringcached@*.service"])?;
    }
    for path in &changes.written {
        system::install(path, &bundle.files[path])?;
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", SERVICE])
}

/// Makes the size of the tmpfs and the certificate take effect.
fn apply_to_running_nodes(
    manifest: &BundleManifest,
    changes: &FileChanges,
) -> Result<(), RequestError> {
    if manifest.machine.is_some() && !changes.kept.contains(&bundle::MOUNT_UNIT) {
        system::resize_tmpfs(manifest.memory_mib << 20).map_err(RequestError::Failed)?;
    }
    if changes.kept.iter().any(|path| [bundle::CERTIFICATE, bundle::KEY].contains(path)) {
        return Err(RequestError::Failed(
            "the other files are installed, but the bundle's certificate is not in use, because \
             node.pem or node.key was edited. To replace both, delete one, and run this again"
                .to_owned(),
        ));
    }
    entering::await_certificate(manifest)
}

fn outcome_of_update(changes: &FileChanges) -> &'static str {
    if changes.has_new_port {
        "This machine serves clients on its final port."
    } else if changes.written.is_empty() {
        "This machine has joined already, with this bundle. Nothing was changed."
    } else {
        "The new certificate is in use."
    }
}

fn outcome_of_entry(manifest: &BundleManifest, entry: &EntryOutcome) -> String {
    let Some(machine) = &manifest.machine else {
        return format!(
            "The proxy is ready. Point the application to 127.0.0.1:{}.",
            manifest.port
        );
    };
    let name = &machine.name;
    let first = machine.nodes(manifest.port)[0];
    if let EntryOutcome::WaitsFor(missing) = entry {
        return format!(
            "Machine {name} is installed, and waits for {}. If `join` has run there already, open \
             the ports {} and {}.",
            missing.join(", "),
            first.replication,
            first.replication + 1
        );
    }
    let mut text = match entry {
        EntryOutcome::OthersDown(problem) => format!("Machine {name} has joined. But {problem}."),
        _ => format!("The cluster is ready. Its dashboard is at https://{name}:{}/.", first.http),
    };
    if let Some(old) = manifest.replaced_machines().next() {
        text += &format!(
            "\nMachine {old} is retired, and gets no role again. You may purge the package there."
        );
    }
    text
}
