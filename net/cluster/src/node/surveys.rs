//! How a node learns what it does not hear itself (docs/internals/large-clusters.md).

use super::messages::{ClusterMessage, Outbox};
use crate::contacts::Contacts;
use crate::ids::{Address, Time};
use crate::random::Random;
use crate::survey::SurveyScope;
use crate::topology::Topology;

/// The voters that have just answered this node.
pub(super) fn answering_voters<'a>(
    topology: &'a Topology,
    contacts: &'a Contacts,
    now: Time,
) -> impl Iterator<Item = &'a Address> {
    let voters = topology.voters.iter().map(|voter| contacts.address_of(voter));
    voters.filter(move |at| contacts.has_just_answered(at, now))
}

/// Asks one of `voters` for the heartbeats of a scope. Returns whether there was one to ask.
pub(super) fn ask<'a>(
    scope: SurveyScope,
    voters: impl Iterator<Item = &'a Address>,
    random: &mut Random,
    outbox: &mut Outbox,
) -> bool {
    let others = Vec::from_iter(voters.filter(|at| **at != outbox.own_address));
    let Some(chosen) = others.get(random.next() as usize % others.len().max(1)) else {
        return false;
    };
    outbox.send(chosen, ClusterMessage::SurveyQuery(scope));
    true
}
