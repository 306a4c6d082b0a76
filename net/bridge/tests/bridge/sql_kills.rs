//! Loads, following and write-behind, while the bridge, the database and the primary are killed.

use std::collections::BTreeMap;
use std::thread::JoinHandle;
use std::time::Duration;

use ringcache_test_support::server::Directory;

use crate::harness::rounds::{self, SemiSyncCluster};
use crate::harness::{Bridge, Database, Scenario, Session, campaign, millis, wait_for};
use crate::postgres::{REFRESH, follow};
use crate::sql::load;

const VICTIMS: &[&str] = &["bridge", "database", "primary"];
const LOADED_ROWS: u64 = 4000;
const COUNTERS: u64 = 20;

/// The processes of a scenario.
struct Deployment {
    bridge: Option<Bridge>,
    cluster: SemiSyncCluster,
    primary: usize,
    database: Database,
    folder: Directory,
}

impl Deployment {
    fn new(database: Database) -> Self {
        let folder = Directory::create();
        let cluster = SemiSyncCluster::start(&folder);
        Self { bridge: None, primary: cluster.wait_until_in_sync(), cluster, database, folder }
    }

    fn create_users(&self, rows: u64) {
        let role = if self.database.url.starts_with("postgres") { "SET ROLE app;" } else { "" };
        let rows: Vec<_> = (0..rows).map(|id| format!("({id}, 0)")).collect();
        let table = "CREATE TABLE users (id int PRIMARY KEY, name int)";
        self.database.query(&format!("{role}{table}; INSERT INTO users VALUES {}", rows.join(",")));
    }

    fn kill(&mut self, victim: &str) {
        match victim {
            "primary" => self.cluster.0[self.primary].restart(),
            "database" if self.database.server.is_some() => self.database.restart(),
            _ => self.bridge.as_mut().unwrap().restart(),
        }
    }

    fn wait_until_in_sync(&mut self) {
        self.primary = self.cluster.wait_until_in_sync();
    }

    /// Reads numbers through a node that was not killed.
    fn cached(&self, prefix: &str, ids: &[u64]) -> Vec<Option<u64>> {
        let mut client = self.cluster.0[(self.primary + 1) % 3].connect();
        let values = client.get_all(ids.iter().map(|id| format!("{prefix}:{id}")));
        values.into_iter().map(|value| Some(value?.parse().unwrap())).collect()
    }

    /// The result of a query for a key and a number that may be NULL.
    fn stored(&self, query: &str) -> BTreeMap<String, Option<u64>> {
        let rows = self.database.query(query);
        let pairs = rows.iter().map(|row| row.split_once('|').unwrap());
        pairs.map(|(key, value)| (key.to_owned(), value.parse().ok())).collect()
    }
}

/// PostgreSQL, unless `RINGCACHE_BRIDGE_DATABASE` names another one. All share the code to resume.
fn database() -> Option<Database> {
    match std::env::var("RINGCACHE_BRIDGE_DATABASE").as_deref() {
        Ok("mariadb") => Database::mariadb(),
        Ok("sqlite") => Database::sqlite(),
        _ => Database::postgres(),
    }
}

struct LoadScenario(Deployment);

impl Scenario for LoadScenario {
    const VICTIMS: &[&str] = VICTIMS;
    const WINDOW: Duration = millis(10);

    fn produce(&mut self, run: u64) {
        let Deployment { database, cluster, folder, bridge, .. } = &mut self.0;
        database.query(&format!("UPDATE users SET name = {run}"));
        let settings = "query = 'SELECT * FROM users', key = 'user:{id}', value = '{name}', \
            split_by = 'id', parallel = 3";
        *bridge =
            Some(Bridge::start(folder, &load(database, settings, &cluster.as_target())).running());
        let samples: Vec<_> = (0..LOADED_ROWS).step_by(500).collect();
        wait_for("the first rows", || self.0.cached("user", &samples).contains(&Some(run)));
    }

    fn kill(&mut self, victim: &str) {
        self.0.kill(victim);
    }

    fn verify(&mut self, run: u64) {
        self.0.bridge.take().unwrap().succeeds();
        self.0.wait_until_in_sync();
        let ids: Vec<_> = (0..LOADED_ROWS).collect();
        wait_for("all rows", || self.0.cached("user", &ids).iter().all(|name| *name == Some(run)));
    }
}

#[test]
fn kills_lose_no_row_of_a_load() {
    let Some(deployment) = database().map(Deployment::new) else { return };
    deployment.create_users(LOADED_ROWS);
    campaign(&mut LoadScenario(deployment));
}

/// `user:ID` is refreshed, and `page:ID` is invalidated. Each transaction raises a counter and
/// inserts a row that never changes again, so a later change cannot hide a gap.
struct FollowScenario {
    writer: Option<Session>,
    /// The highest value of each counter that was read from the cache.
    highest: Vec<Option<u64>>,
    deployment: Deployment,
}

fn inserted_ids(run: u64) -> Vec<u64> {
    (run * 100..run * 100 + 100).collect()
}

impl FollowScenario {
    fn check_counters(&mut self) {
        let values = self.deployment.cached("user", &Vec::from_iter(0..COUNTERS));
        for (highest, value) in self.highest.iter_mut().zip(values) {
            assert!(value.is_none() || value >= *highest, "read {value:?} after {highest:?}");
            *highest = value.max(*highest);
        }
    }
}

impl Scenario for FollowScenario {
    const VICTIMS: &[&str] = VICTIMS;

    fn produce(&mut self, run: u64) {
        let (mut client, mut script) = (self.deployment.cluster.0[0].connect(), String::new());
        for id in inserted_ids(run) {
            wait_for("a write", || client.ask(&format!("ms page:{id} 1\r\n0")) == "HD");
            script += &format!(
                "BEGIN; INSERT INTO users VALUES ({id}, 1); SELECT pg_sleep(0.001);
                 UPDATE users SET name = name + 1 WHERE id = {id} % {COUNTERS}; COMMIT;\n"
            );
        }
        let writer = self.writer.insert(self.deployment.database.session());
        writer.query("");
        writer.start(&script);
    }

    fn kill(&mut self, victim: &str) {
        self.check_counters();
        self.deployment.kill(victim);
    }

    fn verify(&mut self, run: u64) {
        self.check_counters();
        self.writer.take().unwrap().finish();
        let rows = self.deployment.stored("SELECT id, nullif(name, 0) FROM users");
        let stored = |id: &u64| rows.get(&id.to_string()).copied().flatten();
        let ids: Vec<_> = (0..COUNTERS).chain(inserted_ids(run)).collect();
        let users: Vec<_> = ids.iter().map(stored).collect();
        let pages: Vec<_> = inserted_ids(run).iter().map(|id| stored(id).xor(Some(0))).collect();
        wait_for("all changes", || {
            self.check_counters();
            self.deployment.cached("user", &ids) == users
                && self.deployment.cached("page", &inserted_ids(run)) == pages
        });
        self.deployment.wait_until_in_sync();
    }
}

#[test]
fn kills_lose_no_change_of_postgres() {
    let Some(mut deployment) = Database::postgres().map(Deployment::new) else { return };
    deployment.create_users(COUNTERS);
    let config = follow(&deployment.database, REFRESH, &deployment.cluster.as_target())
        + "[[pipeline.f.from.keys]]\nkey = 'page:{id}'\ntables.users = {}";
    deployment.bridge = Some(Bridge::start(&deployment.folder, &config).running());
    campaign(&mut FollowScenario {
        deployment,
        writer: None,
        highest: vec![None; COUNTERS as usize],
    });
}

struct WriteBehindScenario {
    writer: Option<JoinHandle<()>>,
    deployment: Deployment,
}

impl Scenario for WriteBehindScenario {
    const VICTIMS: &[&str] = VICTIMS;

    fn produce(&mut self, run: u64) {
        self.writer =
            Some(rounds::write(self.deployment.cluster.0[0].port(), run, rounds::command));
    }

    fn kill(&mut self, victim: &str) {
        self.deployment.kill(victim);
    }

    fn verify(&mut self, run: u64) {
        let query = match self.deployment.database.url.starts_with("postgres") {
            true => "SELECT encode(cache_key, 'escape'), encode(value, 'escape') FROM kept",
            false => "SELECT cache_key, value FROM kept",
        };
        rounds::wait_for_round_with(run, |keys| {
            let rows = self
                .deployment
                .stored(&format!("{query} WHERE cache_key IN ('{}')", keys.join("','")));
            keys.iter().map(|key| rows.get(key).copied().flatten()).collect()
        });
        self.writer.take().unwrap().join().unwrap();
        self.deployment.wait_until_in_sync();
    }
}

#[test]
fn kills_lose_no_write_behind() {
    let Some(mut deployment) = database().map(Deployment::new) else { return };
    let to =
        format!("to = {{ type = 'sql', url = '{}', table = 'kept' }}", deployment.database.url);
    let config = format!("[pipeline.p]\n{}\n{to}", deployment.cluster.as_source());
    deployment.bridge = Some(Bridge::start(&deployment.folder, &config).running());
    campaign(&mut WriteBehindScenario { deployment, writer: None });
}
