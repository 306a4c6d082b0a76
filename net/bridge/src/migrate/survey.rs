//! Finds the databases and primaries of the old servers that `--from` does not name.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use super::connect_old;
use super::leftovers::{Leftover, LeftoverReason};
use super::old_server::{OldPrimary, Survey};
use crate::error::with_timeout;
use crate::server_url::ServerUrl;

/// For counting the keys of a primary that is not named, and may be out of reach.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the keys that none of the `servers` lists.
pub(super) async fn find_unnamed(servers: &[(&ServerUrl, Survey)]) -> Vec<Leftover> {
    let mut seen_databases: BTreeSet<_> =
        servers.iter().map(|(url, _)| (url.address(), url.database)).collect();
    let mut seen_primaries: BTreeSet<_> = servers
        .iter()
        .filter_map(|(url, s)| Some((s.primary_id.as_ref()?, url.database)))
        .collect();
    let (mut leftovers, mut primaries) = (Vec::new(), Vec::new());
    for (url, survey) in servers {
        let address = url.address();
        for (database, keys) in &survey.databases {
            if seen_databases.insert((address, Some(*database))) {
                let advice =
                    format!("add database {database} to --from: the URL, then /{database}");
                let leftover = Leftover::new(address, LeftoverReason::OtherDatabases, Some(*keys));
                leftovers.push(leftover.with_advice(advice));
            }
        }
        for (reason, advice) in &survey.doubts {
            leftovers.push(Leftover::new(&url.name(), *reason, None).with_advice(*advice));
        }
        for OldPrimary { id, address } in &survey.primaries {
            if seen_primaries.insert((id, url.database)) {
                primaries.push(url.with_address(address));
            }
        }
    }
    leftovers.extend(join_all(primaries.iter().map(unnamed_primary)).await);
    leftovers
}

async fn unnamed_primary(url: &ServerUrl) -> Leftover {
    let counting = async { connect_old(url, COUNT_TIMEOUT, None).await?.key_count().await };
    let keys = with_timeout(COUNT_TIMEOUT, url.address(), counting).await.ok().flatten();
    // An empty primary counts too, because its slots can be written at any time.
    let keys = keys.filter(|keys| *keys > 0);
    Leftover::new(&url.name().escape_debug().to_string(), LeftoverReason::OtherPrimaries, keys)
        .with_advice("add this primary of the old cluster to --from")
}
