//! Decides which files of a machine a bundle may replace.

use std::collections::BTreeMap;

use crate::bundle::{
    self, Bundle, BundleManifest, CERTIFICATE, CHECKSUMS, KEY, MANIFEST, NODE_FLAGS, PROXY_FLAGS,
};

/// The flags of the package's own node.
const PACKAGED_FLAGS: &str = include_str!("../../../packaging/systemd/ringcached.conf");

/// The contents of the files that a machine has at the paths of a bundle, and at [`PROXY_FLAGS`].
pub type PresentFiles = BTreeMap<&'static str, Vec<u8>>;

/// The effect of a bundle on the files of a machine.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileChanges {
    /// Whether the machine has had no bundle.
    pub is_first: bool,
    /// Whether its first node gets another port for clients, and so must restart.
    pub has_new_port: bool,
    /// The manifest comes first and the checksums last, so that an interrupted run can continue.
    pub written: Vec<&'static str>,
    /// The files that an operator has changed since the last bundle.
    pub kept: Vec<&'static str>,
}

impl FileChanges {
    /// Whether running nodes must restart for these changes.
    pub fn has_new_flags(&self) -> bool {
        !self.is_first
            && !self.has_new_port
            && self.written.iter().any(|path| path.ends_with(".conf"))
    }

    /// Errors: the machine has another bundle, or was configured by hand.
    pub fn of(bundle: &Bundle, present: &PresentFiles) -> Result<Self, String> {
        let installed =
            present.get(MANIFEST).map(|bytes| serde_json::from_slice(bytes)).transpose();
        let installed = installed.map_err(|error| format!("/{MANIFEST}: {error}"))?;
        installed.iter().try_for_each(|old| check_successor(&bundle.manifest, old))?;
        let interim_port = |manifest: &BundleManifest| manifest.machine.as_ref()?.interim_port;
        let has_new_port =
            installed.is_some_and(|old| interim_port(&old) != interim_port(&bundle.manifest));
        let checksums = present.get(CHECKSUMS).map(|bytes| String::from_utf8_lossy(bytes));
        let is_untouched = |path: &str, contents: &[u8]| {
            [MANIFEST, CHECKSUMS].contains(&path)
                || path == PROXY_FLAGS && options(contents) == options(PACKAGED_FLAGS.as_bytes())
                || checksums
                    .as_ref()
                    .is_some_and(|all| all.contains(&bundle::checksum_line(path, contents)))
        };
        let mut changes = Self { is_first: checksums.is_none(), has_new_port, ..Self::default() };
        for (path, text) in &bundle.files {
            match present.get(path) {
                Some(contents) if contents == text.as_bytes() => {}
                Some(contents) if !is_untouched(path, contents) => changes.kept.push(path),
                _ => changes.written.push(path),
            }
        }
        // A certificate works only with its key.
        let is_of_pair = |path: &&str| [CERTIFICATE, KEY].contains(path);
        if !present.contains_key(CERTIFICATE) || !present.contains_key(KEY) {
            let is_first = changes.is_first;
            changes
                .written
                .extend(changes.kept.extract_if(.., |path| is_of_pair(path) && !is_first));
        } else if changes.kept.iter().any(is_of_pair) {
            changes.kept.extend(changes.written.extract_if(.., |path| is_of_pair(path)));
        }
        changes.written.sort_by_key(|path| (*path != MANIFEST, *path == CHECKSUMS));
        let own_node = present.get(PROXY_FLAGS).filter(|flags| !is_untouched(PROXY_FLAGS, flags));
        match changes.kept.first().copied().or(own_node.map(|_| PROXY_FLAGS)) {
            Some(path) if changes.is_first => Err(format!(
                "/{path} was written by hand, or for another cluster. If this machine no longer \
                 needs it, move it away"
            )),
            _ if has_new_port && changes.kept.contains(&NODE_FLAGS[0]) => Err(format!(
                "/{} was edited, so its port would stay: move it away, and edit the new file",
                NODE_FLAGS[0]
            )),
            _ => Ok(changes),
        }
    }
}

/// The lines of a file of flags without its comments, which differ between releases.
fn options(file: &[u8]) -> Vec<&[u8]> {
    let lines = file.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    lines.filter(|line| !line.is_empty() && !line.starts_with(b"#")).collect()
}

fn check_successor(new: &BundleManifest, old: &BundleManifest) -> Result<(), String> {
    let describe = |manifest: &BundleManifest| match &manifest.machine {
        Some(machine) => format!("the machine {}", machine.name),
        None => "a machine of the application".to_owned(),
    };
    if old.setup != new.setup {
        Err("this machine belongs to another cluster. To give that up with its records, run `apt \
             purge ringcached`, and install the package again"
            .to_owned())
    } else if describe(old) != describe(new) {
        Err(format!("the bundle is for {}, but this is {}", describe(new), describe(old)))
    } else if old.generation > new.generation {
        Err("this machine has a newer bundle already: copy the present one".to_owned())
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bundle::SECRET;
    use crate::bundle::tests::sample;

    fn installed(bundle: &Bundle) -> PresentFiles {
        bundle.files.iter().map(|(path, text)| (*path, text.clone().into())).collect()
    }

    #[test]
    fn a_bundle_replaces_its_predecessor_but_no_change_of_an_operator() {
        let old = sample(1, &[(KEY, "old"), (NODE_FLAGS[0], "old"), (SECRET, "same")]);
        let new = sample(2, &[(KEY, "new"), (NODE_FLAGS[0], "new"), (SECRET, "same")]);
        let mut present = installed(&old);
        assert_eq!(FileChanges::of(&old, &present), Ok(FileChanges::default()));
        present.insert(NODE_FLAGS[0], b"edited".into());
        let changes = FileChanges::of(&new, &present).unwrap();
        assert_eq!(changes.written, [MANIFEST, KEY, CHECKSUMS]);
        assert_eq!(changes.kept, [NODE_FLAGS[0]]);
    }

    #[test]
    fn an_edited_certificate_keeps_its_key() {
        let mut present = installed(&sample(1, &[(CERTIFICATE, "old"), (KEY, "old")]));
        present.insert(CERTIFICATE, b"signed again".into());
        let new = sample(2, &[(CERTIFICATE, "new"), (KEY, "new")]);
        let changes = FileChanges::of(&new, &present).unwrap();
        assert_eq!(changes.written, [MANIFEST, CHECKSUMS]);
        assert_eq!(changes.kept, [CERTIFICATE, KEY]);
        present.remove(KEY);
        assert!(FileChanges::of(&new, &present).unwrap().kept.is_empty());
    }

    #[test]
    fn an_interrupted_run_continues() {
        let bundle = sample(1, &[(KEY, "key"), (SECRET, "secret")]);
        let all = FileChanges::of(&bundle, &PresentFiles::new()).unwrap().written;
        for done in 0..all.len() {
            let mut present = installed(&bundle);
            present.retain(|path, _| all[..done].contains(path));
            assert_eq!(FileChanges::of(&bundle, &present).unwrap().written, all[done..]);
        }
    }

    #[test]
    fn other_configurations_are_refused() {
        let bundle = sample(1, &[(SECRET, "secret")]);
        let other = |change: fn(&mut BundleManifest)| {
            let mut manifest = bundle.manifest.clone();
            change(&mut manifest);
            installed(&Bundle::new(manifest, BTreeMap::new()))
        };
        for (present, reason) in [
            (other(|manifest| manifest.setup.clear()), "another cluster"),
            (other(|manifest| manifest.machine = None), "this is a machine of the application"),
            (other(|manifest| manifest.generation = 2), "newer"),
            ([(SECRET, b"other".into())].into(), "secret was written by hand"),
            ([(PROXY_FLAGS, b"OPTIONS=-m 1".into())].into(), "conf was written by hand"),
        ] {
            let refusal = FileChanges::of(&bundle, &present).unwrap_err();
            assert!(refusal.contains(reason), "{refusal}");
        }
        assert!(FileChanges::of(&bundle, &[(PROXY_FLAGS, PACKAGED_FLAGS.into())].into()).is_ok());
    }
}
