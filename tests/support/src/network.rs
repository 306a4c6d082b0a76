//! A network of nodes on one machine: a network namespace for each node, and one for the switch
//! between them. Links can be cut, also in one direction only. As with a pulled cable, neither end
//! is notified. Nothing outside of these namespaces changes.
//!
//! ```text
//! node0 [inside]----[port0]  switch  [port1]----[inside] node1
//! ```
//!
//! Clients use Unix sockets, so they reach every node all the time.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Pid, test_kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::error::KitError;

/// The network. Its namespaces are removed when it is dropped.
pub struct VirtualNetwork {
    switch: String,
    /// The host part of each node's IP address.
    hosts: Vec<u16>,
    /// The folder with the files that replace those of the resolver.
    resolver: Option<PathBuf>,
}

impl VirtualNetwork {
    /// Creates the namespaces of `count` nodes. Requires root.
    pub fn new(count: usize) -> Result<VirtualNetwork, KitError> {
        remove_leftovers();
        static CREATED: AtomicUsize = AtomicUsize::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let switch = format!("{PREFIX}{}.{number}", std::process::id());
        let network =
            VirtualNetwork { switch, hosts: (1..=count as u16).collect(), resolver: None };
        let VirtualNetwork { switch, .. } = &network;
        ip(&[], &format!("netns add {switch}"))?;
        ip(&["-n", switch], "link add switch type bridge\nlink set switch up")?;
        for index in 0..count {
            let name = network.name(index);
            ip(&[], &format!("netns add {name}"))?;
            let cable = format!(
                "link add port{index} type veth peer name inside address {} netns {name}",
                mac(index)
            );
            let plug = format!("link set port{index} master switch up");
            ip(&["-n", switch], &format!("{cable}\n{plug}"))?;
            let address = format!("addr add {}/16 dev inside", network.host(index));
            ip(&["-n", &name], &format!("{address}\nlink set inside up\nlink set lo up"))?;
        }
        (0..count).try_for_each(|index| network.set_sending(index, true))?;
        Ok(network)
    }

    /// Checks whether this process may create networks. The error has the reason.
    pub fn check() -> Result<(), KitError> {
        if !rustix::process::geteuid().is_root() {
            return Err(KitError::Failed("network namespaces need root".to_string()));
        }
        VirtualNetwork::new(1).map(drop)
    }

    /// Makes programs that start from now on resolve names only with the file `hosts` in `folder`.
    pub fn resolve_in(&mut self, folder: &Path) -> Result<(), KitError> {
        self.resolver = Some(folder.to_owned());
        std::fs::write(folder.join("nsswitch.conf"), "passwd: files\ngroup: files\nhosts: files\n")
            .map_err(KitError::because("cannot configure the resolver of a network"))
    }

    /// A command that runs its further arguments in a node's namespace.
    pub fn wrapper(&self, index: usize) -> Vec<OsString> {
        let mut words = ["ip", "netns", "exec", &self.name(index)].map(OsString::from).to_vec();
        if let Some(folder) = &self.resolver {
            // `ip netns exec` creates a mount namespace, so only the program sees these mounts.
            let script = r#"mount --bind "$0/hosts" /etc/hosts &&
                mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@""#;
            words.extend(["sh".into(), "-c".into(), script.into(), folder.into()]);
        }
        words
    }

    /// Runs `open` in a node's namespace. A socket that it returns stays in that namespace.
    pub fn inside<T: Send>(
        &self,
        index: usize,
        open: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<T, KitError> {
        let enter = || {
            let namespace = File::open(Path::new(NAMESPACES).join(self.name(index)))?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            open()
        };
        // Only this thread enters the namespace.
        std::thread::scope(|scope| scope.spawn(enter).join().expect("`open` does not panic"))
            .map_err(KitError::because("cannot open a socket in a network namespace"))
    }

    /// Name of a node's namespace for `ip netns`.
    fn name(&self, index: usize) -> String {
        format!("{}-{index}", self.switch)
    }

    /// IP address of a node.
    pub fn host(&self, index: usize) -> String {
        let [high, low] = self.hosts[index].to_be_bytes();
        format!("10.213.{high}.{low}")
    }

    /// Gives a node an IP address that none has had, and repairs its links. Packets to the old
    /// address get no answer.
    pub fn change_address(&mut self, index: usize) -> Result<(), KitError> {
        let old = self.host(index);
        self.hosts[index] = self.hosts.iter().max().expect("the node has an address") + 1;
        let new = self.host(index);
        let lines = format!("addr del {old}/16 dev inside\naddr add {new}/16 dev inside");
        ip(&["-n", &self.name(index)], &lines)?;
        self.set_sending(index, true)?;
        self.set_receiving(index, true)
    }

    /// Sets whether packets arrive between two nodes, in both directions.
    pub fn set_link(&self, [first, second]: [usize; 2], works: bool) -> Result<(), KitError> {
        self.set_neighbours(first, [(second, works)])?;
        self.set_neighbours(second, [(first, works)])
    }

    /// Sets a node's port on the switch up or down, like plugging or pulling its cable.
    pub fn set_connected(&self, index: usize, is_connected: bool) -> Result<(), KitError> {
        let state = if is_connected { "up" } else { "down" };
        ip(&["-n", &self.switch], &format!("link set port{index} {state}"))
    }

    /// Sets whether the packets that a node sends arrive. It receives packets in any case.
    pub fn set_sending(&self, index: usize, is_sending: bool) -> Result<(), KitError> {
        let others = (0..self.hosts.len()).filter(|other| *other != index);
        self.set_neighbours(index, others.map(|other| (other, is_sending)))
    }

    /// Sets whether a node receives packets. The packets that it sends arrive in any case.
    pub fn set_receiving(&self, index: usize, is_receiving: bool) -> Result<(), KitError> {
        let mut others = (0..self.hosts.len()).filter(|other| *other != index);
        others.try_for_each(|other| self.set_neighbours(other, [(index, is_receiving)]))
    }

    /// Sets a node's ARP entries for other nodes. An unreachable node gets a MAC address that no
    /// interface has.
    fn set_neighbours(
        &self,
        index: usize,
        others: impl IntoIterator<Item = (usize, bool)>,
    ) -> Result<(), KitError> {
        let mut lines = String::new();
        for (other, is_reachable) in others {
            let mac = mac(if is_reachable { other } else { UNUSED_INDEX });
            let host = self.host(other);
            writeln!(lines, "neigh replace {host} lladdr {mac} dev inside nud permanent")
                .expect("writing to a String can't fail");
        }
        ip(&["-n", &self.name(index)], &lines)
    }
}

impl Drop for VirtualNetwork {
    fn drop(&mut self) {
        remove(&self.switch);
    }
}

/// The MAC address of a node's interface.
fn mac(index: usize) -> String {
    format!("02:00:00:00:00:{index:02x}")
}

/// Removes the networks of processes that were killed.
fn remove_leftovers() {
    for name in namespaces() {
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('.').next()?.parse().ok());
        if owner.and_then(Pid::from_raw).is_some_and(|owner| test_kill_process(owner).is_err()) {
            remove(&name);
        }
    }
}

/// Removes a switch and the namespaces of its nodes. Interfaces are removed with them.
fn remove(switch: &str) {
    let nodes = format!("{switch}-");
    for name in namespaces().filter(|name| name == switch || name.starts_with(&nodes)) {
        // A namespace that remains does no harm, and the next run tries again.
        let _ = ip(&[], &format!("netns del {name}"));
    }
}

/// The names of all network namespaces on this machine.
fn namespaces() -> impl Iterator<Item = String> {
    let entries = Path::new(NAMESPACES).read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Runs several commands of `ip`, one per line.
fn ip(options: &[&str], lines: &str) -> Result<(), KitError> {
    let failed = || KitError::because("cannot run ip");
    let mut child = Command::new("ip")
        .args(options)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(failed())?;
    let mut input = child.stdin.take().expect("stdin is a pipe");
    input.write_all(lines.as_bytes()).and_then(|()| input.write_all(b"\n")).map_err(failed())?;
    drop(input);
    let output = child.wait_with_output().map_err(failed())?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(KitError::Failed(format!("`ip {}` failed: {stderr}", lines.trim().replace('\n', "; "))))
}

/// The prefix of the names of all namespaces.
const PREFIX: &str = "ringcache";
/// Where `ip` keeps the names of network namespaces.
const NAMESPACES: &str = "/run/netns";
/// An index that no node has.
const UNUSED_INDEX: usize = 0xff;

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use super::*;

    /// A socket in the namespace of a node.
    fn socket(network: &VirtualNetwork, index: usize) -> UdpSocket {
        network.inside(index, || UdpSocket::bind((network.host(index), 7))).unwrap()
    }

    /// Whether a packet arrives. A loss can only be inferred from a timeout.
    fn arrives(from: &UdpSocket, to: &UdpSocket, expected: bool) -> bool {
        let timeout = Duration::from_millis(if expected { 10_000 } else { 50 });
        to.set_read_timeout(Some(timeout)).unwrap();
        // Without a cable, sending may fail.
        let _ = from.send_to(b"x", to.local_addr().unwrap());
        to.recv(&mut [0; 8]).is_ok()
    }

    #[test]
    fn links_can_be_cut_in_each_direction() {
        if let Err(error) = VirtualNetwork::check() {
            return crate::server::skip(&error.to_string());
        }
        let mut network = VirtualNetwork::new(3).unwrap();
        let [first, second] = [0, 1].map(|index| socket(&network, index));
        let expect = |there: bool, back: bool| {
            assert_eq!(arrives(&first, &second, there), there);
            assert_eq!(arrives(&second, &first, back), back);
        };
        expect(true, true);
        network.set_sending(0, false).unwrap();
        expect(false, true);
        network.set_sending(0, true).unwrap();
        network.set_receiving(0, false).unwrap();
        expect(true, false);
        network.set_receiving(0, true).unwrap();
        network.set_connected(0, false).unwrap();
        expect(false, false);
        network.set_connected(0, true).unwrap();
        expect(true, true);
        network.set_link([0, 1], false).unwrap();
        expect(false, false);
        network.change_address(2).unwrap();
        let third = socket(&network, 2);
        assert_eq!(network.host(2), "10.213.0.4");
        assert!(arrives(&first, &third, true) && arrives(&third, &second, true));
        let name = network.name(2);
        drop(network);
        assert!(!namespaces().any(|other| other == name), "the namespace is removed");
    }
}
