//! A disk that can pause or fail: a file system on a loop device.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::server::{Directory, is_root, peer_program, run};

/// A mounted ext4. Dropping it unmounts it.
pub struct Disk {
    folder: Directory,
    image: Directory,
}

impl Disk {
    /// Mounts an empty disk at `folder`. Returns `None` if this machine does not allow that.
    pub fn mount(folder: &Directory, mib: u64) -> Option<Disk> {
        if !is_root() || !Path::new("/dev/loop-control").exists() {
            crate::server::skip("this machine cannot mount a loop device");
            return None;
        }
        let mkfs = peer_program("mkfs.ext4")?;
        let directory = Directory::create();
        let image = directory.path().join("image");
        File::create(&image).and_then(|file| file.set_len(mib << 20)).expect("it is writable");
        succeed(Command::new(mkfs).arg("-q").arg(&image));
        succeed(Command::new("mount").arg("-oloop").arg(&image).arg(folder.path()));
        Some(Disk { folder: folder.clone(), image: directory })
    }

    /// Runs a script. `$0` is the mounted folder, `$1` the file with the disk's blocks, and
    /// `$device` its device.
    pub fn run(&self, script: &str) {
        let script = format!("device=$(findmnt -no SOURCE $0); {script}");
        let paths = [self.folder.path(), &self.image.path().join("image")];
        succeed(Command::new("sh").args(["-ec", &script]).args(paths));
    }

    /// Blocks all writes while `work` runs.
    pub fn pause_during(&self, work: impl FnOnce()) {
        // The disk resumes when the child's stdin closes, even if the test panics or is killed.
        let script = "fsfreeze --freeze $0 && echo && { cat; fsfreeze --unfreeze $0; }";
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(self.folder.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh");
        child.stdout.take().expect("a pipe").read_exact(&mut [0]).expect("the disk pauses");
        work();
        assert!(child.wait().is_ok_and(|status| status.success()), "the disk does not resume");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run(Command::new("umount").arg("--lazy").arg(self.folder.path()));
    }
}

fn succeed(command: &mut Command) {
    let output = run(command);
    assert!(output.status.success(), "{command:?}: {output:?}");
}
