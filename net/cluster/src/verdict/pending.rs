//! Notes on what waits for an operator: flags that are not the setting, a format that will rise,
//! and a recent loss.

use super::ClusterHealth::Healthy;
use super::{ClusterProblem, Sight, list};
use crate::declarations::{DeclaredFlag, FlagObstacle, all_flags, declares};
use crate::plan::time_to_rise;

const FLAGS_SHOWN_MAX: usize = 16;
/// About the time in which an operator answers an alert.
const LOSS_SHOWN_MINUTES: u64 = 15;

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let mut flags = all_flags(sight.topology);
    flags.extend(sight.node.declared().flags());
    let differing = flags.into_iter().filter(|flag| flag.differs_from(&sight.topology.settings));
    differing
        .filter_map(|flag| difference(sight, flag))
        .take(FLAGS_SHOWN_MAX)
        .chain(rise(sight))
        .chain(recent_loss(sight))
        .collect()
}

fn difference(sight: &Sight<'_>, flag: DeclaredFlag<'_>) -> Option<ClusterProblem> {
    let (topology, (setting, value)) = (sight.topology, flag.setting()?);
    let (name, present) = (setting.name, setting.text(&topology.settings));
    let is_own = sight.node.declared().flags().any(|own| own == flag);
    let up = topology.nodes.iter().filter(|it| it.is_up);
    let holders: Vec<_> =
        up.filter(|it| declares(it, flag) || is_own && it.id == sight.node.id()).collect();
    let nodes = match holders.len() {
        0 => return None,
        count if count == topology.up_count() => "all nodes".to_owned(),
        _ => list(holders.iter().map(|it| &it.address)),
    };
    let command = format!("`ringctl cluster set {name} {value}`");
    let advice = match flag.applied_to(topology).err()? {
        // The flag usually has the former list, to which nobody should return.
        _ if name == "client-servers" => {
            "both should be the clients' list: correct the flag before \
                                          the next restart, or the setting by `ringctl cluster set`"
                .to_owned()
        }
        FlagObstacle::Overruled => {
            format!(
                "an earlier `ringctl cluster set` has overruled the flag: correct the flag, or \
                 run {command}"
            )
        }
        FlagObstacle::NotOnAllNodes => {
            format!("the flag takes effect when all members have it; {command} applies it now")
        }
        FlagObstacle::NeedsCommand(reason) => {
            format!("a change by the flag {reason}: correct the flag, or run {command}")
        }
    };
    let text = format!("{name} is {present}, but the flag is --{name} {value} on {nodes}");
    Some(ClusterProblem::new(Healthy, "flag_differs", text, advice))
}

fn rise(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let (current, observations) = (sight.topology.format, sight.node.observations());
    let formats = sight.heard.values().map(|heard| heard.format);
    let next =
        formats.chain([sight.node.accepted_format()]).min().filter(|next| *next > current)?;
    let hours = time_to_rise(sight.topology, observations, sight.now).as_secs().div_ceil(3600);
    let text = format!(
        "the format rises from {current} to {next} in about {hours} h, and after that you cannot \
         roll back to the previous release"
    );
    let advice = format!(
        "`ringctl cluster upgrade` raises it now. To prevent it, restart a node with \
         --cluster-format {current}"
    );
    (hours > 0).then(|| ClusterProblem::new(Healthy, "format_will_rise", text, advice))
}

fn recent_loss(sight: &Sight<'_>) -> Option<ClusterProblem> {
    let minutes = sight.now.saturating_sub(sight.node.observations().lost_at?).as_secs() / 60;
    let text = format!("a group has lost its records less than {} min ago", minutes + 1);
    let advice = "expect more misses until clients have stored them again. The log has the event \
                  `records_lost`";
    (minutes < LOSS_SHOWN_MINUTES)
        .then(|| ClusterProblem::new(Healthy, "recent_loss", text, advice))
}
