//! `ringctl cluster set warm-from`: checks the servers, and reports the effect.

use std::thread;
use std::time::Instant;

use ringcache_cluster::settings;
use ringcache_cluster::status::SettingsChange;

use super::{CHANGE_TIME_MAX, ClusterContext, POLL_INTERVAL, change, effect_of, snapshot};
use crate::admin::{AdminError, ProgressSink};
use crate::upstream::leads_to;

/// Changes the setting, and waits until the primaries have connected to the servers. A server that
/// does not answer is accepted, because its name may resolve later.
pub fn set_warm_from(
    context: ClusterContext<'_>,
    sink: &mut ProgressSink<'_>,
    value: &str,
) -> Result<SettingsChange, AdminError> {
    refuse_own_nodes(context, value)?;
    let topology = change(context, sink, |wanted, _| {
        settings::set(&mut wanted.settings, "warm-from", value).map_err(AdminError::new)
    })?;
    let deadline = Instant::now() + CHANGE_TIME_MAX;
    loop {
        let (newest, observations) = snapshot(context.cluster)?;
        let mut primaries = newest.groups.iter().map(|group| observations.heartbeat(group.primary));
        let is_current = primaries.all(|heard| heard.is_some_and(|it| it.epoch >= topology.epoch));
        let effect = effect_of(context, &topology)?;
        let is_settled =
            effect.warming.as_ref().is_none_or(|it| is_current && it.paused_slots == 0);
        if is_settled || Instant::now() >= deadline {
            return Ok(effect);
        }
        sink.wait_for("the primaries are connecting to the servers")?;
        thread::sleep(POLL_INTERVAL);
    }
}

/// Each miss would wait for a fetch of its own key.
fn refuse_own_nodes(context: ClusterContext<'_>, value: &str) -> Result<(), AdminError> {
    let (mut topology, _) = snapshot(context.cluster)?;
    settings::set(&mut topology.settings, "warm-from", value).map_err(AdminError::new)?;
    let (servers, cluster) = (topology.settings.fields.warm_from(), topology.cluster);
    let own = thread::scope(|scope| {
        let ask = |server| {
            let check = move || Some(server).filter(|server: &&str| leads_to(server, cluster));
            // Without a thread the check is left to the primaries, which repeat it anyway.
            thread::Builder::new().spawn_scoped(scope, check).ok()
        };
        let checks: Vec<_> = servers.iter().map(|server| &**server).filter_map(ask).collect();
        checks.into_iter().find_map(|check| check.join().ok()?)
    });
    own.map_or(Ok(()), |server| {
        Err(AdminError::new(format!("{server} leads to this cluster: name only the old servers")))
    })
}
