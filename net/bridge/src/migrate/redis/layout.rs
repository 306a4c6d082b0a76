//! Asks a Redis or Valkey for its databases, its cluster and its primary.

use redis::{InfoDict, Pipeline, Value, from_redis_value};

use super::{Redis, classify};
use crate::error::Result;
use crate::migrate::leftovers::LeftoverReason;
use crate::migrate::old_server::{OldPrimary, Survey};

/// The number of databases that are tried one by one if `INFO` is refused.
const DATABASES_MAX: u16 = 1024;
/// The number of keys that are read to find out whether other servers have slots.
const SLOT_PROBES: u32 = 64;

impl Redis {
    pub(super) async fn read_layout(&mut self) -> Result<Survey> {
        let mut commands = Pipeline::new();
        commands.cmd("INFO").cmd("CLUSTER").arg("NODES");
        let mut replies = self.request(&commands).await?.into_iter();
        let (info, nodes) = (replies.next().unwrap_or(Value::Nil), replies.next());
        let mut survey = Survey { disturbs_eviction: self.touches_keys, ..Survey::default() };
        match from_redis_value::<InfoDict>(info) {
            Ok(info) => add_info(&info, &mut survey),
            Err(_) => self.try_databases(&mut survey).await?,
        }
        match nodes.map(from_redis_value::<String>) {
            Some(Ok(nodes)) => add_nodes(&nodes, &mut survey),
            _ if self.redirects().await? => {
                let advice = "the cluster's primaries are unknown: allow CLUSTER NODES";
                survey.doubts.push((LeftoverReason::OtherPrimaries, advice));
            }
            _ => {}
        }
        Ok(survey)
    }

    /// Counts the keys of each database without `INFO`, which `-@dangerous` forbids.
    async fn try_databases(&mut self, survey: &mut Survey) -> Result<()> {
        for database in 0..DATABASES_MAX {
            let mut commands = Pipeline::new();
            commands.cmd("SELECT").arg(database).cmd("DBSIZE").cmd("SELECT").arg(self.database);
            match &self.request(&commands).await?[..] {
                [Value::Okay, Value::Int(0), _] => {}
                [Value::Okay, Value::Int(keys), _] => {
                    survey.databases.push((database, keys.unsigned_abs()));
                }
                // The first database that does not exist.
                [Value::ServerError(error), ..] if database > 0 && error.code() == "ERR" => break,
                [_, Value::ServerError(error), _] if error.code() == "LOADING" => {
                    return Err(classify(error.clone().into()));
                }
                _ => {
                    let advice = "the other databases are unknown: allow INFO";
                    survey.doubts.push((LeftoverReason::OtherDatabases, advice));
                    break;
                }
            }
        }
        Ok(())
    }

    /// Whether the server refers to other servers for some keys.
    async fn redirects(&mut self) -> Result<bool> {
        let mut commands = Pipeline::new();
        for key in 0..SLOT_PROBES {
            commands.strlen(key);
        }
        let is_moved =
            |reply: &Value| matches!(reply, Value::ServerError(e) if e.code() == "MOVED");
        Ok(self.request(&commands).await?.iter().any(is_moved))
    }
}

fn add_info(info: &InfoDict, survey: &mut Survey) {
    let database = |name: &String| {
        let number = name.strip_prefix("db")?.parse().ok()?;
        let counts: String = info.get(name)?;
        let keys = counts.split(',').find_map(|count| count.strip_prefix("keys="))?.parse().ok()?;
        (keys > 0).then_some((number, keys))
    };
    survey.databases = info.keys().filter_map(database).collect();
    survey.databases.sort_unstable();
    let policy = info.get::<String>("maxmemory_policy");
    survey.disturbs_eviction &= policy.is_none_or(|it| it.ends_with("lru") || it.ends_with("lfu"));
    if info.get::<String>("master_link_status").is_some_and(|status| status != "up") {
        let advice = "this replica has no link to its primary: name the primary in --from";
        survey.doubts.push((LeftoverReason::LostChanges, advice));
    }
}

/// Parses the reply to `CLUSTER NODES`.
fn add_nodes(nodes: &str, survey: &mut Survey) {
    for line in nodes.lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [id, endpoint, flags, primary, _, _, _, _, slots @ ..] = &fields[..] else { continue };
        let has_flag = |name| flags.split(',').any(|flag| flag == name);
        if has_flag("myself") {
            survey.primary_id = Some(if has_flag("master") { *id } else { *primary }.to_owned());
        }
        if has_flag("master") && !slots.is_empty() {
            let address = endpoint.split('@').next().unwrap_or_default();
            let address = match address.rsplit_once(':') {
                Some((host, port)) if host.contains(':') => format!("[{host}]:{port}"),
                _ => address.to_owned(),
            };
            survey.primaries.push(OldPrimary { id: (*id).to_owned(), address });
        }
    }
}
