//! Locks: the bridge leaves them alone, and their tokens protect the rows of a PostgreSQL.

mod lost_updates;

use std::fs;

use ringcache_test_support::process::Process;
use ringcache_test_support::server::{Connection, Directory};

use crate::harness::{Bridge, Node};

const RESERVED: &str = "keys with a --lock-prefix are locks";

/// A cluster with a held lock, and a node without lock prefixes.
struct Caches {
    folder: Directory,
    cluster: Vec<Node>,
    plain: Node,
    /// The reply that shows the lock's token.
    lock: String,
}

#[test]
fn the_bridge_leaves_locks_alone_and_tokens_protect_rows() {
    let folder = Directory::create();
    let cluster =
        Node::cluster(&folder, &["--lock-prefix", "mutex:,lock:", "--lock-ttl-max", "600"]);
    let plain = Node::start(&folder, &["--replication-secret", "secret"]);
    let lock = cluster[0].connect().ask("ms lock:held 5 ME T600 c\r\nowner");
    assert!(lock.starts_with("HD c"), "{lock}");
    let (port, caches) = (cluster[1].port(), Caches { folder, cluster, plain, lock });
    caches.a_backup_has_no_locks();
    std::thread::scope(|scope| {
        scope.spawn(|| lost_updates::only_a_fence_at_the_read_loses_no_update(port));
        caches.locks_are_not_copied_out();
        caches.values_are_not_copied_to_lock_keys();
    });
}

impl Caches {
    fn a_backup_has_no_locks(&self) {
        let (mut client, node) = (self.client(), &self.cluster[0]);
        client.set("data", "value");
        assert_eq!(client.ask("ms lock:released 5 ME T600\r\nowner"), "HD");
        self.run(&format!("backup one --nodes {} --secret secret", node.link_address()), 0, "");
        self.run(&format!("verify one --against {}", node.address()), 0, "1 equal");
        self.run(&format!("restore one --to {}", node.address()), 1, "not empty");
        assert_eq!([client.ask("md lock:released"), client.ask("md data")], ["HD", "HD"]);
        self.run(&format!("restore one --to {}", node.address()), 0, "1 records stored, 0 there");
        assert_eq!(client.get("data").as_deref(), Some("value"));
        assert_eq!(client.get("lock:released"), None);
    }

    fn locks_are_not_copied_out(&self) {
        let source = self.cluster[0].as_source(", secret_file = 'secret', follow = false");
        self.pipeline(&format!("{source}\nto = {{ type = 'file', path = 'all.jsonl' }}"))
            .succeeds();
        let export = fs::read_to_string(self.folder.path().join("all.jsonl")).unwrap();
        assert!(export.contains("\"data\"") && !export.contains("lock:"), "{export}");

        self.folder.write("keys.mgdump", "mg lock:held\nmg data\n");
        let values = format!("values_from = {{ servers = ['{}'] }}", self.cluster[0].address());
        let dump = format!("from = {{ type = 'file', path = 'keys.mgdump', {values} }}");
        self.pipeline(&format!("{dump}\n{}", self.plain.as_target())).succeeds();
        assert_eq!(self.plain.connect().ask("md data"), "HD");

        let urls = Vec::from_iter(
            self.cluster.iter().map(|node| format!("memcached://{}", node.address())),
        );
        let migrate =
            format!("migrate --once --from {} --to {}", urls.join(" "), self.plain.address());
        self.run(&format!("{migrate} --prefix lock:held data"), 1, "--leave-behind locks");
        assert_eq!(self.plain.connect().get("data").as_deref(), Some("value"));
        assert_eq!(self.plain.connect().get("lock:held"), None);
    }

    fn values_are_not_copied_to_lock_keys(&self) {
        let (mut old, to) = (self.plain.connect(), self.cluster[0].address());
        for key in ["lock:held", "lock:free", "other"] {
            assert_eq!(old.ask(&format!("ms {key} 3 T500\r\nold")), "HD");
        }
        let has_copied_the_rest = || {
            assert_eq!(self.client().ask("md other"), "HD");
            assert_eq!(self.client().get("lock:free"), None);
        };
        let migrate =
            format!("migrate --once --from memcached://{} --to {to}", self.plain.address());
        self.run(&migrate, 1, &format!("2 keys left behind: {RESERVED}"));
        has_copied_the_rest();

        let nodes = self.plain.link_address();
        self.run(&format!("backup two --nodes {nodes} --secret secret"), 0, "");
        self.run(
            &format!("restore two --merge --to {to}"),
            1,
            &format!("2 were left out: {RESERVED}"),
        );
        has_copied_the_rest();

        let changes = [
            r#"{"event":"clear","key":""}"#,
            r#"{"event":"delete","key":"lock:held"}"#,
            r#"{"key":"lock:free","value":"new"}"#,
            r#"{"key":"other","value":"new"}"#,
        ];
        self.folder.write("changes.jsonl", changes.join("\n"));
        let file = "from = { type = 'file', path = 'changes.jsonl' }";
        let import = format!("{file}\n{}\n", self.cluster[0].as_target());
        self.pipeline(&import).fails_with(RESERVED);
        assert!(self.pipeline(&(import + "on_error = 'skip'")).succeeds().contains("1 skipped"));
        has_copied_the_rest();
        assert_eq!(self.client().get("data"), None);
        assert_eq!(self.client().ask("mg lock:held c"), self.lock);
    }

    fn client(&self) -> Connection {
        self.cluster[0].connect()
    }

    fn pipeline(&self, settings: &str) -> Bridge {
        Bridge::start(&self.folder, &format!("[pipeline.locks]\n{settings}"))
    }

    /// Runs the bridge, which must exit with `code`, print `text`, and not change the lock.
    #[track_caller]
    fn run(&self, arguments: &str, code: i32, text: &str) {
        let mut command = Bridge::command();
        command.args(arguments.split(' '));
        let mut process = Process::spawn(self.folder.path(), command);
        assert_eq!(process.wait().code(), Some(code));
        assert!(process.log().contains(text), "`{text}` is not in the output");
        assert_eq!(self.client().ask("mg lock:held c"), self.lock);
    }
}
