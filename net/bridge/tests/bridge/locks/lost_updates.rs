//! Three owners of one lock each add 1 to a balance, by a read and a write. None releases the lock,
//! so each is paused until the next one has it. Each order of the six steps has its own row.
//! The lock is docs/recipes/lock.py, and the table is docs/recipes/fencing.sql.

use std::path::Path;
use std::process::Command;

use crate::harness::{Database, Session, peer};

const OWNERS: usize = 3;
const ACQUIRE: &str = "import sys, lock, pymemcache
print(lock.acquire(pymemcache.Client(sys.argv[1], timeout=60), 'lock:accounts', 1, 60).token)";
/// Returns `refused` instead of the fence's error, which would end the session.
const ATTEMPT: &str = "
    CREATE FUNCTION attempt(call text) RETURNS text LANGUAGE plpgsql AS $$
    DECLARE result text;
    BEGIN EXECUTE 'SELECT ' || call INTO result; RETURN result;
    EXCEPTION WHEN lock_not_available THEN RETURN 'refused'; END $$";

/// The statements to which owners pass their tokens.
#[derive(Clone, Copy, PartialEq)]
enum Fence {
    ReadsAndWrites,
    Writes,
    Nothing,
}

#[derive(Clone, Copy, PartialEq)]
enum Progress {
    Waiting,
    HasRead(u64),
    HasWritten,
    Refused,
}

struct Account {
    id: usize,
    fence: Fence,
    /// The owners whose turn is still to come, the next one last.
    turns: Vec<usize>,
    owners: [Progress; OWNERS],
}

pub fn only_a_fence_at_the_read_loses_no_update(cache_port: u16) {
    let (Some(peers), Some(database)) = (peer("bin"), Database::postgres()) else { return };
    let recipes = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/recipes");
    let mut session = database.session();
    session.query(&(std::fs::read_to_string(recipes.join("fencing.sql")).unwrap() + ATTEMPT));
    let (fences, mut accounts) =
        ([Fence::ReadsAndWrites, Fence::Writes, Fence::Nothing], Vec::new());
    for fence in fences {
        for turns in orders() {
            let id = accounts.len();
            session.query(&format!("INSERT INTO accounts VALUES ({id}, 0)"));
            accounts.push(Account { id, fence, turns, owners: [Progress::Waiting; OWNERS] });
        }
    }
    let mut tokens = Vec::new();
    for _ in 0..OWNERS {
        let mut python = Command::new(peers.join("python"));
        python.args(["-Bc", ACQUIRE, &format!("127.0.0.1:{cache_port}")]);
        let output = python.env("PYTHONPATH", &recipes).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        tokens.push(String::from_utf8_lossy(&output.stdout).trim().parse().unwrap());
        accounts.iter_mut().for_each(|account| account.advance(&tokens, &mut session));
    }
    let lost = fences.map(|fence| {
        let accounts = accounts.iter().filter(|account| account.fence == fence);
        accounts.map(|account| account.lost_updates(&mut session)).sum::<usize>()
    });
    println!("lost updates in {} orders, by fence: {lost:?}", orders().len());
    assert!(matches!(lost, [0, (1..), (1..)]), "{lost:?}");
}

/// All sequences in which each owner occurs twice.
fn orders() -> Vec<Vec<usize>> {
    let steps = 2 * OWNERS as u32;
    let digits = |number| Vec::from_iter((0..steps).map(|at| number / OWNERS.pow(at) % OWNERS));
    let is_fair = |turns: &Vec<usize>| {
        (0..OWNERS).all(|owner| turns.iter().filter(|turn| **turn == owner).count() == 2)
    };
    (0..OWNERS.pow(steps)).map(digits).filter(is_fair).collect()
}

impl Account {
    /// Executes turns until the next one belongs to an owner that has no token yet.
    fn advance(&mut self, tokens: &[u64], session: &mut Session) {
        while let Some(owner) = self.turns.pop_if(|owner| *owner < tokens.len()) {
            let (id, token) =
                (self.id, if self.fence == Fence::Nothing { 0 } else { tokens[owner] });
            let mut attempt = |call| session.query(&format!("SELECT attempt('{call}')")).remove(0);
            self.owners[owner] = match self.owners[owner] {
                Progress::Waiting => {
                    let balance = attempt(match self.fence {
                        Fence::ReadsAndWrites => format!("read_balance({id}, {token})"),
                        _ => format!("balance FROM accounts WHERE id = {id}"),
                    });
                    balance.parse().map_or(Progress::Refused, Progress::HasRead)
                }
                Progress::HasRead(balance) => {
                    match &*attempt(format!("write_balance({id}, {balance} + 1, {token})")) {
                        "refused" => Progress::Refused,
                        _ => Progress::HasWritten,
                    }
                }
                finished => finished,
            };
        }
    }

    /// Returns how many acknowledged updates the balance lacks.
    fn lost_updates(&self, session: &mut Session) -> usize {
        assert!(self.owners[OWNERS - 1] == Progress::HasWritten, "the last owner was refused");
        let balance =
            session.query(&format!("SELECT balance FROM accounts WHERE id = {}", self.id));
        let acknowledged = self.owners.iter().filter(|owner| **owner == Progress::HasWritten);
        acknowledged.count() - balance[0].parse::<usize>().unwrap()
    }
}
