//! `ringctl secret`: writes the files with which a secret is replaced. It needs no node.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use ring::rand::{SecureRandom, SystemRandom};
use ringcache_monitor::key_text::printable;
use ringcache_node::peer::credentials::{FOR_PROXIES, SecretFile};
use ringcache_replication::secrets::Secrets;
use serde_json::json;

use crate::error::RequestError;
use crate::printer::Printer;

pub fn random_bytes<const COUNT: usize>() -> [u8; COUNT] {
    let mut bytes = [0; COUNT];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}

/// Returns `COUNT` random bytes in Base64, for a secret or a password.
pub fn random_text<const COUNT: usize>() -> String {
    URL_SAFE_NO_PAD.encode(random_bytes::<COUNT>())
}

/// A step in the replacement of a secret.
#[derive(Subcommand)]
pub enum SecretCommand {
    /// Write a file with the present secret and a new, random one
    Add(SecretPaths),
    /// Write a file without the older of two secrets
    Retire(SecretPaths),
    /// Write a file for proxies, with which nobody can join or administer the cluster
    Proxy(SecretPaths),
}

/// The files of such a step.
#[derive(Args)]
pub struct SecretPaths {
    /// The file of the nodes' --replication-secret
    from: PathBuf,
    /// The new file, which must not exist
    to: PathBuf,
}

impl SecretCommand {
    /// The new secrets, and what to do with their file.
    fn change(&self, old: &Secrets) -> Result<(Secrets, &'static str), &'static str> {
        Ok(match (self, old.keys()) {
            _ if old.is_for_proxies() => return Err(FOR_PROXIES),
            (Self::Add(_), [present]) => (
                old.with_keys(vec![present.clone(), random_text::<32>().into()]),
                "copy it over the secret of each node and bridge. Proxies get a file of their \
                     own: make that from this one with `ringctl secret proxy`",
            ),
            (Self::Add(_), _) => return Err("it has two secrets already: retire the older one"),
            (Self::Retire(_), [_, newer]) => (
                old.with_keys(vec![newer.clone()]),
                "when `ringctl status` shows that secret everywhere, copy the file to each node \
                 and bridge. Make the file for proxies from it with `ringctl secret proxy`",
            ),
            (Self::Retire(_), _) => return Err("it has only one secret: add another one first"),
            (Self::Proxy(_), _) => {
                (old.for_proxies(), "give it to proxies as --replication-secret")
            }
        })
    }

    /// Writes the file, and prints the next step.
    pub fn run(&self, printer: &Printer) -> Result<(), RequestError> {
        let (Self::Add(paths) | Self::Retire(paths) | Self::Proxy(paths)) = self;
        let (from, to) = (paths.from.display(), paths.to.display());
        let old =
            SecretFile::read(&paths.from).map_err(|it| RequestError::Failed(it.to_string()))?;
        let (new, next) = self
            .change(&old.current())
            .map_err(|why| RequestError::Failed(format!("{from}: {why}")))?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&paths.to);
        file.and_then(|mut it| it.write_all(new.to_text().as_bytes()).and_then(|()| it.sync_all()))
            .map_err(|error| RequestError::Failed(format!("{to}: {error}")))?;
        let names = new.fingerprints();
        let written = printable(&format!("Wrote {to} with {}.", names.join(" and ")));
        printer.text_or_result(
            Some(format!("{written}\nNext: {next}.\n")),
            &json!({ "secrets": names }),
        );
        Ok(())
    }
}
