//! Finds or builds the `ringcached` of an earlier version.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::compare::setup::program;
use crate::error::BenchError;

/// The program in the folder `from`, or that of the commit `from`. A commit is built once, and kept
/// in `earlier/COMMIT` of cargo's target folder.
pub fn ringcached(from: &str) -> Result<PathBuf, BenchError> {
    if Path::new(from).is_dir() {
        return program(&Path::new(from).join(PROGRAM));
    }
    let revision = format!("{from}^{{commit}}");
    let commit = git(&["rev-parse", "--verify", "--quiet", "--end-of-options", &revision]);
    let commit = commit.map_err(|_| {
        BenchError::Usage(format!(
            "--from {from} is neither a folder nor a commit of the repository in the working \
             directory; a shallow clone needs `git fetch --unshallow`"
        ))
    })?;
    let own = std::env::current_exe().map_err(BenchError::os_error("cannot find this program"))?;
    let target = own.ancestors().nth(2).unwrap_or(Path::new("/"));
    let built = target.join("earlier").join(&commit).join(PROGRAM);
    if !built.is_file() {
        build(&commit, &built)?;
    }
    Ok(built)
}

/// Builds a commit in a folder next to `built`. That path exists only after a complete build.
fn build(commit: &str, built: &Path) -> Result<(), BenchError> {
    eprintln!("ringbench: building commit {commit}");
    let (tree, root) = (built.with_file_name("tree"), git(&["rev-parse", "--show-toplevel"])?);
    let (archive, target) = (tree.join("source.tar"), tree.join("target"));
    fs::create_dir_all(&tree)
        .map_err(BenchError::os_error("cannot create a folder for a build"))?;
    run(Command::new("git").args(["-C", &root, "archive", "--output"]).arg(&archive).arg(commit))?;
    run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&tree))?;
    let arguments = ["build", "--release", "--locked", "--bin", PROGRAM, "--target-dir"];
    run(Command::new("cargo").args(arguments).arg(&target).current_dir(&tree))?;
    let kept = fs::rename(target.join("release").join(PROGRAM), built);
    kept.and_then(|()| fs::remove_dir_all(&tree))
        .map_err(BenchError::os_error("cannot keep the program that was built"))
}

fn git(arguments: &[&str]) -> Result<String, BenchError> {
    run(Command::new("git").args(arguments))
}

/// Returns the output of a command. Its messages go to this program's stderr.
fn run(command: &mut Command) -> Result<String, BenchError> {
    let output = command.stderr(Stdio::inherit()).output();
    let path = PathBuf::from(command.get_program());
    let output = output.map_err(|source| BenchError::Start { path, source })?;
    if !output.status.success() {
        return Err(BenchError::Usage(format!("{command:?} has failed: {}", output.status)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_string())
}

const PROGRAM: &str = "ringcached";
