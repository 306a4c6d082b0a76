//! Goal: a voter file on a real disk keeps its state for one process, also while it is replaced,
//! and a file that is refused is not changed.

use std::os::unix::fs::symlink;
use std::sync::mpsc;

use ringcache_cluster::{
    Ballot, ClusterId, Founder, NodeId, Settings, Topology, VoterId, first_topology,
};

use super::*;

const OLD: FormatRange = FormatRange { oldest: 2, newest: 2 };
const NEW: FormatRange = FormatRange { oldest: 2, newest: 3 };

fn new_directory(name: &str) -> PathBuf {
    let path = std::env::temp_dir().join(format!("ringcache-voter-{name}-{}", std::process::id()));
    fs::create_dir_all(&path).expect("the temporary directory is writable");
    path
}

fn state_in(format: u16, epoch: u64) -> VoterState {
    let (node, id) = (NodeId(1), VoterId(7));
    let founder =
        Founder { node, voter: id, address: "a:1".into(), client_port: 0, is_witness: false };
    let first = first_topology(ClusterId(1), &[founder], Settings::default());
    let committed = Some(Arc::new(Topology { format, epoch, ..first }));
    VoterState { id, committed, promised: Ballot { counter: epoch, node }, accepted: None }
}

fn saved(directory: &Path, formats: FormatRange) -> Option<VoterState> {
    VoterDisk::open(directory, formats).expect("the file is valid and free").1
}

#[test]
fn a_voter_file_keeps_its_newest_state_for_one_process() {
    let directory = std::env::temp_dir().join(format!("ringcache-voter-{}", std::process::id()));
    let (disk, state) =
        VoterDisk::open(&directory.join("new"), OLD).expect("the directory is writable");
    assert_eq!(state, None);
    let second = VoterDisk::open(&directory.join("new"), OLD);
    let is_locked =
        matches!(second, Err(VoterDiskError::File { source: PrivateFileError::Locked, .. }));
    assert!(is_locked, "two processes share a vote");

    let (confirm, confirmed) = mpsc::channel();
    let writes =
        disk.start(move |number| confirm.send(number).is_ok() && number < 3).expect("it starts");
    let state = |counter| VoterState {
        id: VoterId(7),
        committed: None,
        promised: Ballot { counter, node: NodeId(1) },
        accepted: None,
    };
    for number in 1..=3 {
        writes.put(VoterWrite { number, state: state(number) });
        assert_eq!(confirmed.recv(), Ok(number));
    }
    assert!(confirmed.recv().is_err(), "the thread has ended and closed the file");
    let (_, found) = VoterDisk::open(&directory.join("new"), OLD).expect("nobody uses it any more");
    assert_eq!(found, Some(state(3)));

    fs::create_dir(directory.join("linked")).expect("the directory is writable");
    symlink("/dev/null", directory.join("linked/voter")).expect("the directory is writable");
    let linked = VoterDisk::open(&directory.join("linked"), OLD);
    assert!(matches!(linked, Err(VoterDiskError::File { source: PrivateFileError::Link, .. })));
    fs::remove_dir_all(&directory).expect("it was created above");
}

#[test]
fn a_replaced_file_stays_locked_and_is_refused_by_an_older_program() {
    let directory = new_directory("replaced");
    let path = directory.join("voter");
    let (mut disk, _) = VoterDisk::open(&directory, NEW).expect("the directory is writable");
    let opened_before = File::open(&path).expect("it was created");
    for state in [state_in(2, 1), state_in(3, 2), state_in(3, 3)] {
        disk.write(&state).expect("the disk has space");
    }
    for file in [opened_before, File::open(&path).expect("it was replaced")] {
        assert!(file.try_lock().is_err(), "two processes share a vote");
        assert_eq!(file.metadata().expect("it is open").mode() & 0o777, files::PRIVATE_MODE);
    }
    drop(disk);
    let before = fs::read(&path).expect("it exists");
    let refusal = VoterDisk::open(&directory, OLD).err().expect("it is too new").to_string();
    assert!(refusal.contains("format 2, but this node reads only format 1: upgrade"), "{refusal}");
    assert!(fs::read(&path).expect("it exists") == before);
    assert_eq!(saved(&directory, NEW), Some(state_in(3, 3)));
    fs::remove_dir_all(&directory).expect("it was created above");
}

#[test]
fn an_interrupted_replacement_loses_nothing() {
    let directory = new_directory("interrupted");
    let unfinished = directory.join("voter.new");
    let (mut disk, _) = VoterDisk::open(&directory, NEW).expect("the directory is writable");
    disk.write(&state_in(2, 1)).expect("the disk has space");
    fs::create_dir(&unfinished).expect("the directory is writable");
    assert!(disk.write(&state_in(3, 2)).is_err(), "the new file cannot be created");
    fs::remove_dir(&unfinished).expect("it was created above");
    disk.write(&state_in(2, 2)).expect("the obstacle is gone");
    let VoterFileWrite::Replace(bytes) = disk.halves.next_write(&state_in(3, 3)) else {
        panic!("format 3 needs another file");
    };
    drop(disk);
    for length in [0, 5, 4200, bytes.len()] {
        fs::write(&unfinished, &bytes[..length]).expect("the disk has space");
        assert_eq!(saved(&directory, NEW), Some(state_in(2, 2)));
        assert_eq!(saved(&directory, OLD), Some(state_in(2, 2)));
        assert!(!unfinished.exists());
    }
    fs::remove_dir_all(&directory).expect("it was created above");
}

#[test]
fn only_a_file_of_zeros_is_completed() {
    let directory = new_directory("short");
    let path = directory.join("voter");
    fs::write(&path, [0; 1000]).expect("the disk has space");
    let (mut disk, _) = VoterDisk::open(&directory, OLD).expect("its creation was interrupted");
    disk.write(&state_in(2, 1)).expect("the disk has space");
    drop(disk);
    let valid = fs::read(&path).expect("it exists");
    assert_eq!(valid.len(), VOTER_FILE_BYTES);
    for content in [&valid[..5000], b"notes of an operator", b"x"] {
        fs::write(&path, content).expect("the disk has space");
        assert!(VoterDisk::open(&directory, OLD).is_err());
        assert!(fs::read(&path).expect("it exists") == content);
    }
    fs::remove_dir_all(&directory).expect("it was created above");
}
