//! Notes on commands that take a hop although the cluster has `--client-hashing`.

use std::time::Duration;

use super::ClusterHealth::Healthy;
use super::{ClusterProblem, NOTICE_TIME, Sight, list};
use crate::heartbeat::Intent;
use crate::ids::NodeId;
use crate::listing::ServerListing;
use crate::timing::{LOAD_WINDOW, REPORT_AGE_MAX};
use crate::topology::Member;

/// Fewer commands per second say little, and cost little.
const RATE_MIN: f64 = 20.0;
const SHARE_HIGH: f64 = 0.1;
/// A rate is measured over one window, and reported during the next.
const RATES_AGE_MAX: Duration = LOAD_WINDOW.saturating_mul(2).saturating_add(REPORT_AGE_MAX);
/// A listed node that is away for longer is not just restarting.
const AWAY_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) const SKIPPING: &str = "more commands are forwarded than before a listed node went \
                                   down, so clients probably still skip it";

/// The share of the recent commands that one member has forwarded to another.
pub(crate) fn forwarded_share(sight: &Sight<'_>) -> Option<f64> {
    let heard = || sight.node.observations().recent_heartbeats(sight.now);
    let [forwarded, executed] =
        [0, 1].map(|at| heard().map(|it| it.fields.forwarding()[at] as f64).sum::<f64>());
    (executed >= RATE_MIN).then(|| (1000.0 * forwarded / executed).min(1000.0).round() / 1000.0)
}

pub(super) fn problems(sight: &Sight<'_>) -> Vec<ClusterProblem> {
    let Some(listing) = &sight.node.observations().listing else { return vec![] };
    let (topology, mut problems) = (sight.topology, vec![]);
    let mut note = |kind, text: String, advice: &str| {
        problems.push(ClusterProblem::new(Healthy, kind, text, advice))
    };
    let (missing, name) =
        (list(listing.strangers(topology)), topology.settings.fields.client_hashing());
    if !missing.is_empty() {
        note(
            "listed_server_missing",
            format!("client-servers has {missing}, but no member has such an address"),
            "start that node, set its --advertise-client to that address, or correct the list",
        );
    }
    let misfit_advice = listing.better_lengths.as_deref().map(advise_on_lengths);
    if let Some(advice) = &misfit_advice {
        note(
            "list_does_not_fit",
            "clients with the present client-servers send the keys of a slot to several nodes"
                .into(),
            advice,
        );
    }
    if let Some((share, name)) = forwarded_share(sight).filter(|it| *it > SHARE_HIGH).zip(name)
        && let Some(advice) = misfit_advice.or_else(|| advise_on_hops(sight, listing, name))
    {
        let text = format!("{:.0} % of the commands are forwarded to another node", 100.0 * share);
        note("many_forwarded", text, &advice);
    }
    problems
}

fn advise_on_lengths(lengths: &[usize]) -> String {
    let other_list = if lengths.is_empty() {
        "only the list with which the cluster was formed fits, so accept the hops".to_owned()
    } else {
        let lengths = Vec::from_iter(lengths.iter().map(usize::to_string));
        format!("use a list of {} servers", lengths.join(" or "))
    };
    format!("{other_list}, or connect the clients through proxies (docs/connecting.md)")
}

/// `None` if the rates may be those of a failure that has just ended.
fn advise_on_hops(sight: &Sight<'_>, listing: &ServerListing, name: &str) -> Option<String> {
    if !listing.has_arrived(sight.topology) {
        let advice = "wait until each listed node is a primary with its slots. After a change of \
                      client-servers, slots move only while balance is on";
        return Some(advice.to_owned());
    }
    if is_node_skipped(sight) {
        return Some(format!("wait for a minute: {SKIPPING}"));
    }
    let are_rates_current = sight.now >= sight.node.observations().learned_at + RATES_AGE_MAX;
    are_rates_current.then(|| {
        format!(
            "check that all clients hash as {name}, spell and order their servers as in \
             client-servers, skip none of them, and add no prefix after they have hashed a key. \
             Connect any other clients through proxies (docs/connecting.md)"
        )
    })
}

/// Whether clients still skip a listed node that has returned within the last minute.
pub(super) fn is_node_skipped(sight: &Sight<'_>) -> bool {
    let mut heard = sight.node.observations().recent_heartbeats(sight.now);
    heard.any(|heartbeat| heartbeat.fields.sees_skipping())
}

/// Whether this node is listed, and must not stop yet because clients may skip another listed one.
/// If they skipped all, they would lose their deletes unnoticed. Earlier entries stop first.
pub(crate) fn awaits_turn(sight: &Sight<'_>) -> bool {
    let topology = sight.topology;
    let heard = sight.node.observations();
    let listed = heard.listing.as_ref().map(|listing| listing.nodes(topology)).unwrap_or_default();
    let me = sight.node.id();
    let Some(own) = listed.iter().position(|node| *node == Some(me)) else { return false };
    let is_leaving =
        |node: &NodeId| heard.report(*node).is_some_and(|report| report.intent != Intent::Stay);
    // The other nodes need some time to notice skipping clients.
    let is_new = |node: &NodeId| {
        *node != me && heard.time_in_state(*node, sight.now) < RATES_AGE_MAX + NOTICE_TIME
    };
    let has_just_left =
        |node: &Member| !node.is_up && heard.time_in_state(node.id, sight.now) < AWAY_WAIT_MAX;
    listed[..own].iter().flatten().any(is_leaving)
        || listed.iter().flatten().any(is_new)
        || listed.contains(&None) && topology.nodes.iter().any(has_just_left)
        || is_node_skipped(sight)
}
