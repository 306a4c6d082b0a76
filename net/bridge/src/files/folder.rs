//! Lists the files of an import.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::error::{ErrorContext, Result};
use crate::manifest::{MANIFEST, Manifest, UNFINISHED};

/// Created by Windows, macOS, Spark and Hadoop without a leading dot.
const SYSTEM_NAMES: [&str; 5] = ["_success", "thumbs.db", "desktop.ini", "__macosx", "icon\r"];

/// The contents of a folder in the order of their names, or a single file.
pub(super) struct Listing {
    pub(super) files: Vec<PathBuf>,
    /// Hidden files, and the locks and backups of editors.
    pub(super) ignored: Vec<PathBuf>,
}

impl Listing {
    pub(super) fn of(path: &Path) -> io::Result<Self> {
        if !path.is_dir() {
            return Ok(Self { files: vec![path.to_owned()], ignored: Vec::new() });
        }
        let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        let (ignored, files) = paths.into_iter().partition(|path| is_ignored(path));
        Ok(Self { files, ignored })
    }
}

/// Returns the parts if `folder` has a backup of a cluster.
///
/// Errors: it is unfinished or incomplete, or parts are missing.
pub(super) fn backup_parts(folder: &Path) -> Result<Option<Listing>> {
    let [manifest, plan] = [MANIFEST, UNFINISHED].map(|name| folder.join(name));
    if !manifest.is_file() {
        let unfinished = Err("the backup is unfinished: run its `backup` command again");
        return if plan.is_file() { unfinished } else { Ok(None) }.or_stop(folder.display());
    }
    let manifest = Manifest::decode(&fs::read(&manifest).or_stop(manifest.display())?)?;
    manifest.check_files(|file| fs::metadata(folder.join(file)).ok().map(|file| file.len()))?;
    if let Some(flaw) = manifest.flaw() {
        return Err(format!("{flaw}: use `restore`, or name a part")).or_stop(folder.display());
    }
    let files = manifest.parts.iter().map(|part| folder.join(&part.file)).collect();
    Ok(Some(Listing { files, ignored: Vec::new() }))
}

/// Whether a file in a folder is not part of the import.
pub(super) fn is_ignored(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    name.starts_with('.')
        || name.starts_with("~$")
        || name.ends_with('~')
        || name.starts_with('#') && name.ends_with('#')
        || SYSTEM_NAMES.contains(&name.as_str())
}
