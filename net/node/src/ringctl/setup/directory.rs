//! The directory of `ringctl setup`, which is its only state. Only its owner can read the files.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use ringcache_node::files::{self, NEW_SUFFIX, PRIVATE_MODE, Replacement};

use super::credentials::ClusterSecrets;
use super::plan::ClusterPlan;
use crate::bundle::{self, Bundle};

const PLAN: &str = "setup.json";
const SECRET: &str = "secret";
pub const PASSWORD: &str = "dashboard-password";
const AUTHORITY: &str = "nodes-ca.pem";
const AUTHORITY_KEY: &str = "nodes-ca.key";
pub const PROMETHEUS_JOB: &str = "prometheus.yml";

/// A directory that no other run of the command uses.
pub struct SetupDirectory<'p> {
    path: &'p Path,
    _lock: File,
}

impl<'p> SetupDirectory<'p> {
    /// Errors: the directory has files already.
    pub fn create(path: &'p Path) -> Result<Self, String> {
        let shown = path.display();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(|error| format!("{shown}: {error}"))?;
        let directory = Self::open(path)?;
        if path.join(PLAN).exists() {
            Err(format!(
                "{shown} has a cluster already. Change that with --add, --replace, --remove or \
                 --renew, or name another --directory"
            ))
        } else if fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
            Ok(directory)
        } else {
            Err(format!("{shown} is not empty: name another --directory"))
        }
    }

    pub fn open(path: &'p Path) -> Result<Self, String> {
        let shown = path.display();
        let lock = File::open(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                format!("{shown} does not exist: name the cluster's directory with --directory")
            }
            _ => format!("{shown}: {error}"),
        })?;
        files::lock(&lock).map_err(|_| format!("another `ringctl setup` uses {shown}"))?;
        Ok(Self { path, _lock: lock })
    }

    pub fn load(&self) -> Result<(ClusterPlan, ClusterSecrets), String> {
        let shown = self.path.join(PLAN);
        let plan: ClusterPlan = serde_json::from_str(&self.read(PLAN)?)
            .map_err(|error| format!("{}: {error}", shown.display()))?;
        if plan.format > bundle::FORMAT {
            return Err(format!("a newer release has written {}", shown.display()));
        }
        let secrets = ClusterSecrets {
            secret: self.read(SECRET)?,
            password: self.read(PASSWORD)?,
            authority: self.read(AUTHORITY)?,
            authority_key: self.read(AUTHORITY_KEY)?,
        };
        Ok((plan, secrets))
    }

    fn read(&self, name: &str) -> Result<String, String> {
        let path = self.path.join(name);
        let bytes = files::read(&path, bundle::BYTES_MAX);
        let text = bytes.and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other));
        text.map_err(|error| format!("{}: {error}", path.display()))
    }

    pub fn save_secrets(&self, secrets: &ClusterSecrets) -> Result<(), String> {
        self.write(SECRET, secrets.secret.as_bytes())?;
        self.write(PASSWORD, secrets.password.as_bytes())?;
        self.write(AUTHORITY, secrets.authority.as_bytes())?;
        self.write(AUTHORITY_KEY, secrets.authority_key.as_bytes())
    }

    /// Writes the plan last, so that an interrupted change can be repeated.
    pub fn save(
        &self,
        plan: &ClusterPlan,
        bundles: &[(String, Bundle)],
        prometheus_job: &str,
    ) -> Result<(), String> {
        for (name, bundle) in bundles {
            self.write(
                &format!("{name}.tar"),
                &bundle.to_tar().map_err(|error| error.to_string())?,
            )?;
        }
        self.write(PROMETHEUS_JOB, prometheus_job.as_bytes())?;
        self.write(
            PLAN,
            (serde_json::to_string_pretty(plan).expect("it is data") + "\n").as_bytes(),
        )
    }

    pub fn remove_bundle(&self, name: &str) -> Result<(), String> {
        let path = self.path.join(format!("{name}.tar"));
        files::remove(&path).map(drop).map_err(|error| format!("{}: {error}", path.display()))
    }

    fn write(&self, name: &str, bytes: &[u8]) -> Result<(), String> {
        let path = self.path.join(name);
        let written = Replacement::create(&path, NEW_SUFFIX, PRIVATE_MODE).and_then(|mut new| {
            new.file().write_all(bytes)?;
            new.commit()
        });
        written.map_err(|error| format!("{}: {error}", path.display()))
    }
}
