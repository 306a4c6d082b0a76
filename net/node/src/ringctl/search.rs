//! Finds the admin socket of the process that listens on a port, wherever that socket is.
//!
//! The default paths are not enough: a node may have a private `/tmp`, run as another user, or use
//! `--admin-socket`. The kernel shows root and the node's own user which sockets a process has
//! open.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

/// State of a listening TCP socket in `/proc/net/tcp`.
const LISTENING: &str = "0A";
/// Flag of a listening Unix socket in `/proc/net/unix`.
const ACCEPTS_CONNECTIONS: u32 = 1 << 16;

/// The result of a search for the node on a port.
#[derive(Debug, PartialEq, Eq)]
pub enum Search {
    /// No process in this network namespace listens on the port.
    NothingListens,
    /// A process listens, but this user cannot see which one, or it has no admin socket.
    Hidden,
    /// The socket's path, which is also valid from other mount namespaces.
    Found(PathBuf),
}

/// Searches for the node on `port`. Cost: reads the open files of every process that this user may
/// inspect.
pub fn by_port(port: u16) -> Search {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|path| fs::read_to_string(path).unwrap_or_default());
    let listeners: HashSet<u64> = tables.iter().flat_map(|table| listeners(table, port)).collect();
    if listeners.is_empty() {
        return Search::NothingListens;
    }
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path());
    let found = processes.filter_map(|process| {
        let sockets = open_sockets(&process);
        let is_node = !sockets.is_disjoint(&listeners);
        let table = fs::read_to_string(process.join("net/unix")).ok().filter(|_| is_node)?;
        let path = unix_listener(&table, &sockets)?;
        Some(process.join("root").join(path.strip_prefix("/").ok()?))
    });
    found.into_iter().next().map_or(Search::Hidden, Search::Found)
}

/// Returns the inodes of the sockets that a process has open.
fn open_sockets(process: &Path) -> HashSet<u64> {
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let inode = |target: PathBuf| {
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    files.filter_map(|file| inode(fs::read_link(file.path()).ok()?)).collect()
}

/// Returns the inodes of the sockets in a table of `/proc/net/tcp` that listen on `port`.
fn listeners(table: &str, port: u16) -> Vec<u64> {
    let inode = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (_, own_port) = fields.get(1)?.rsplit_once(':')?;
        let is_wanted =
            u16::from_str_radix(own_port, 16) == Ok(port) && fields.get(3) == Some(&LISTENING);
        fields.get(9).filter(|_| is_wanted)?.parse().ok()
    };
    table.lines().filter_map(inode).collect()
}

/// Returns the absolute path of a listening socket from a table of `/proc/net/unix` whose inode is
/// in `sockets`.
fn unix_listener<'t>(table: &'t str, sockets: &HashSet<u64>) -> Option<&'t Path> {
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let flags = u32::from_str_radix(fields.get(3)?, 16).ok()?;
        let inode: u64 = fields.get(6)?.parse().ok()?;
        let is_wanted = flags & ACCEPTS_CONNECTIONS != 0 && sockets.contains(&inode);
        // A path may contain spaces.
        let path = &line[line.find(" /").filter(|_| is_wanted)? + 1..];
        Some(Path::new(path))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::net::TcpListener;
    use std::os::unix::net::{UnixListener, UnixStream};
    use std::path::Path;

    use super::{Search, by_port, listeners, unix_listener};

    #[test]
    fn sockets_are_read_from_the_kernels_tables() {
        let table = concat!(
            "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt",
            "   uid  timeout inode\n",
            "   0: 0100007F:2BCB 00000000:0000 0A 00000000:00000000 00:00000000 00000000",
            "   112        0 801 1 0 100 0\n",
            "   1: 0100007F:2BCB 0100007F:9C40 01 00000000:00000000 00:00000000 00000000",
            "   112        0 802 1 0 20 4\n",
            "   2: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000",
            "     0        0 803 1 0 100 0\n",
        );
        assert_eq!(listeners(table, 11211), [801]);
        let table = "Num       RefCount Protocol Flags    Type St Inode Path\n\
            0000000000000000: 00000002 00000000 00010000 0001 01 900 /run/other\n\
            0000000000000000: 00000003 00000000 00000000 0001 03 901\n\
            0000000000000000: 00000002 00000000 00010000 0001 01 902 /run/a b/11211.sock\n";
        let own = HashSet::from([801, 901, 902]);
        assert_eq!(unix_listener(table, &own), Some(Path::new("/run/a b/11211.sock")));
        assert_eq!(unix_listener(table, &HashSet::from([901])), None);
    }

    #[test]
    fn a_process_is_found_by_its_port() {
        let tcp = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        let port = tcp.local_addr().expect("it is bound").port();
        let path = std::env::temp_dir().join(format!("ringcache-search-{}", std::process::id()));
        let _unix = UnixListener::bind(&path).expect("the temporary directory is writable");
        match by_port(port) {
            Search::Found(found) => {
                drop(UnixStream::connect(found).expect("this process listens there"))
            }
            other => panic!("{other:?}"),
        }
        drop(tcp);
        assert_eq!(by_port(port), Search::NothingListens);
        std::fs::remove_file(&path).expect("it was created above");
    }
}
