//! Starts database servers, and queries them with their own command line clients.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use ringcache_test_support::ports::free_port;
use ringcache_test_support::process::Process;
use ringcache_test_support::server::Directory;
use rustix::process::{Signal, geteuid};

use super::{installed, peer};

const NOBODY: u32 = 65534;

/// A database `shop`, which belongs to the user `app`. Sessions are those of a superuser.
pub struct Database {
    /// `None` for SQLite.
    pub server: Option<Process>,
    pub port: u16,
    pub url: String,
    client: Vec<String>,
    /// The server's files, including its `cert.pem`.
    pub folder: Directory,
}

/// The command for a server. It runs as `nobody` if the test is root, which the servers refuse.
fn unprivileged(folder: &Directory, program: &Path, arguments: &str) -> Command {
    let mut command = Command::new(program);
    command.args(arguments.split(' '));
    if geteuid().is_root() {
        for name in [".", "key.pem"] {
            std::os::unix::fs::chown(folder.path().join(name), Some(NOBODY), None).unwrap();
        }
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}

/// Returns `prefix`, or a copy in `folder` if the server's user cannot reach it.
fn reachable(prefix: PathBuf, folder: &Directory) -> PathBuf {
    let is_open = |path: &Path| path.metadata().unwrap().permissions().mode() & 1 != 0;
    if !geteuid().is_root() || prefix.ancestors().all(is_open) {
        return prefix;
    }
    let copy = |flags| {
        let parts = ["bin", "lib", "share"].map(|part| prefix.join(part));
        let mut command = Command::new("cp");
        command.arg(flags).args(parts).arg(folder.path()).output().unwrap().status.success()
    };
    // Hard links are faster, but need the same file system.
    assert!(copy("-al") || copy("-af"), "cannot copy {}", prefix.display());
    for program in ["bin/initdb", "bin/postgres"] {
        relocate(&folder.path().join(program), &prefix, folder.path());
    }
    folder.path().to_owned()
}

/// Replaces the prefix of the paths in a program of conda, which leaves room after each of them.
fn relocate(program: &Path, old: &Path, new: &Path) {
    let (old, new) = (old.to_str().unwrap().as_bytes(), new.to_str().unwrap().as_bytes());
    let mut bytes = std::fs::read(program).unwrap();
    for at in memchr::memmem::find_iter(&bytes, old).collect::<Vec<_>>() {
        let rest = &bytes[at + old.len()..];
        let path = [new, &rest[..=memchr::memchr(0, rest).unwrap()]].concat();
        // Lists of compiler flags contain the prefix too, and are not needed.
        if !path[new.len()..].contains(&b' ') {
            bytes[at..at + path.len()].copy_from_slice(&path);
        }
    }
    // The file may be a hard link to the original.
    std::fs::remove_file(program).unwrap();
    std::fs::write(program, bytes).unwrap();
    std::fs::set_permissions(program, PermissionsExt::from_mode(0o755)).unwrap();
}

fn command_line(program: &Path, arguments: &str) -> Vec<String> {
    program.to_str().into_iter().chain(arguments.split(' ')).map(String::from).collect()
}

impl Database {
    /// PostgreSQL with logical replication.
    pub fn postgres() -> Option<Self> {
        Self::postgres_with("wal_level = logical")
    }

    /// The user `guest` needs TLS and a password.
    pub fn postgres_with(settings: &str) -> Option<Self> {
        Some(Self::postgres_of(&installed("initdb")?, Directory::create(), settings))
    }

    /// Like [`Self::postgres_with`], for PostgreSQL 18 from `RINGCACHE_PEERS`.
    pub fn postgres_18_with(settings: &str) -> Option<Self> {
        let (prefix, folder) = (peer("postgres-18")?, Directory::create());
        Some(Self::postgres_of(&reachable(prefix, &folder).join("bin/initdb"), folder, settings))
    }

    /// Runs `test` with the system's PostgreSQL and with PostgreSQL 18, both at the same time and
    /// with logical replication.
    pub fn each_postgres(settings: &str, test: impl Fn(Self) + Sync) {
        let settings = format!("wal_level = logical\n{settings}");
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("PostgreSQL 18".into());
            let newer = || Self::postgres_18_with(&settings).into_iter().for_each(&test);
            thread.spawn_scoped(scope, newer).unwrap();
            Self::postgres_with(&settings).into_iter().for_each(&test);
        });
    }

    fn postgres_of(initdb: &Path, folder: Directory, settings: &str) -> Self {
        let port = free_port();
        crate::harness::write_certificate(&folder);
        let init = unprivileged(&folder, initdb, "-D data -U postgres -E UTF8 --no-locale -N");
        assert!(Process::spawn(folder.path(), init).wait().success());
        folder.write(
            "data/pg_hba.conf",
            "hostssl all guest all md5\nhost all app,postgres all trust",
        );
        let all = format!(
            "port = {port}\nlisten_addresses = '127.0.0.1'\nunix_socket_directories = ''\n\
             fsync = off\ndynamic_shared_memory_type = mmap\nssl = on\n\
             ssl_cert_file = '../cert.pem'\nssl_key_file = '../key.pem'\n{settings}"
        );
        folder.write("data/postgresql.conf", all);
        let server = unprivileged(&folder, &initdb.with_file_name("postgres"), "-D data");
        let client = format!("-XqAt -v ON_ERROR_STOP=1 -h 127.0.0.1 -p {port} -U postgres");
        let client = command_line(&initdb.with_file_name("psql"), &client);
        let setup = "CREATE ROLE app LOGIN REPLICATION; CREATE DATABASE shop OWNER app";
        Self::start(folder, server, client, ("postgres", port), setup)
    }

    pub fn mariadb() -> Option<Self> {
        let (program, folder, port) = (installed("mariadbd")?, Directory::create(), free_port());
        crate::harness::write_certificate(&folder);
        let files = format!(
            "--no-defaults --datadir={0}/data --tmpdir={0} --innodb-log-file-size=8M \
             --innodb-use-native-aio=0 --innodb-flush-log-at-trx-commit=2",
            folder.path().display()
        );
        let init =
            format!("{files} --auth-root-authentication-method=normal --skip-test-db --force");
        let init = unprivileged(&folder, &installed("mariadb-install-db")?, &init);
        assert!(Process::spawn(folder.path(), init).wait().success());
        let flags = format!(
            "{files} --bind-address=127.0.0.1 --port={port} --socket=socket --skip-name-resolve \
             --ssl-cert=../cert.pem --ssl-key=../key.pem --character-set-server=utf8mb4"
        );
        let server = unprivileged(&folder, &program, &flags);
        Self::start_mysql(folder, server, port)
    }

    /// MySQL from `RINGCACHE_PEERS`, with its binary log.
    pub fn mysql() -> Option<Self> {
        let (program, folder, port) =
            (peer("mysql-9")?.join("bin/mysqld"), Directory::create(), free_port());
        let command = |more: &str| {
            let mut command = Command::new(&program);
            command.args(["--no-defaults", "--user=root", "--innodb-use-native-aio=0"]);
            command
                .arg(format!("--datadir={}/data", folder.path().display()))
                .args(more.split(' '));
            command
        };
        assert!(Process::spawn(folder.path(), command("--initialize-insecure")).wait().success());
        let server = command(&format!(
            "--bind-address=127.0.0.1 --port={port} --socket=socket --mysqlx=0 \
             --default-time-zone=+00:00"
        ));
        Self::start_mysql(folder, server, port)
    }

    fn start_mysql(folder: Directory, server: Command, port: u16) -> Option<Self> {
        let client = format!("--no-defaults -BNn --skip-ssl -h 127.0.0.1 -P {port} -u root");
        let setup = "CREATE DATABASE shop; CREATE USER app; GRANT ALL ON shop.* TO app";
        Some(Self::start(
            folder,
            server,
            command_line(&installed("mariadb")?, &client),
            ("mysql", port),
            setup,
        ))
    }

    pub fn sqlite() -> Option<Self> {
        let folder = Directory::create();
        let path = folder.write("shop", "").display().to_string();
        let mut client = command_line(&installed("sqlite3")?, "-bail -cmd");
        client.extend([".timeout 100000".into(), path.clone()]);
        Some(Self { server: None, port: 0, url: format!("sqlite:{path}"), client, folder })
    }

    fn start(
        folder: Directory,
        server: Command,
        client: Vec<String>,
        (scheme, port): (&str, u16),
        setup: &str,
    ) -> Self {
        let url = format!("{scheme}://app@127.0.0.1:{port}/shop");
        let server = Some(Process::spawn(folder.path(), server));
        let mut database = Self { server, port, url, client, folder };
        database.wait_until_ready(0);
        database.query(setup);
        database.client.push("shop".into());
        database
    }

    /// Kills all processes of the server with SIGKILL, and starts it again.
    pub fn restart(&mut self) {
        let Some(server) = &mut self.server else { return };
        server.kill();
        let earlier_log_bytes = server.log().len();
        self.wait_until_ready(earlier_log_bytes);
    }

    fn wait_until_ready(&mut self, earlier_log_bytes: usize) {
        let lines = ["ready to accept", "ready for connections"];
        let is_ready = |log: &str| lines.iter().any(|line| log[earlier_log_bytes..].contains(line));
        self.server.as_mut().unwrap().wait_until_ready(is_ready);
    }

    pub fn client(&self) -> Command {
        let mut command = Command::new(&self.client[0]);
        command.args(&self.client[1..]).env("PGSSLMODE", "disable");
        command
    }

    pub fn session(&self) -> Session {
        let mut client = self.client();
        let mut child = client.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Session { output: BufReader::new(child.stdout.take().unwrap()), child }
    }

    /// Runs statements in a new session.
    #[track_caller]
    pub fn query(&self, statements: &str) -> Vec<String> {
        self.session().query(statements)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // A killed PostgreSQL would leave its shared memory segment.
        if let Some(server) = self.server.as_mut().filter(|_| self.url.starts_with("postgres")) {
            server.signal(Signal::CONT);
            server.signal(Signal::QUIT);
            server.wait();
        }
    }
}

pub struct Session {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Session {
    /// Returns the rows of all statements, with `|` between the cells.
    #[track_caller]
    pub fn query(&mut self, statements: &str) -> Vec<String> {
        self.start(statements);
        self.finish().expect(statements)
    }

    pub fn start(&mut self, statements: &str) {
        let input = format!("{statements};\nSELECT 'end';\n");
        self.child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
    }

    /// Waits for the rows of the started statements. Returns `None` after an error.
    pub fn finish(&mut self) -> Option<Vec<String>> {
        let mut rows = Vec::new();
        loop {
            match (&mut self.output).lines().next()?.unwrap() {
                line if line == "end" => return Some(rows),
                line => rows.push(line.replace('\t', "|")),
            }
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
