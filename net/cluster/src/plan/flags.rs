//! Planning rules for the settings that flags declare.

use super::view::View;
use crate::declarations::{DeclaredFlag, all_flags};
use crate::settings;
use crate::topology::Topology;

/// Makes a flag of all members the setting.
pub(super) fn apply(view: &View<'_>, next: &mut Topology) -> bool {
    let topology = view.topology;
    let mut differing =
        all_flags(topology).into_iter().filter(|it| it.differs_from(&topology.settings));
    let applied = differing.find_map(|flag| {
        let mut settings = flag.applied_to(topology).ok()?;
        settings::seed_lock_floor(&mut settings, view.observations.unix_seconds);
        (!flag.differs_from(&settings)).then_some(settings)
    });
    let Some(mut settings) = applied else { return false };
    settings.fields.set_author(topology.settings_term, "the flags of all nodes");
    (next.settings, next.settings_term) = (settings, next.epoch);
    true
}

/// Completes any change with the flags that are overruled after it.
pub(super) fn follow(old: &Topology, next: &mut Topology) {
    // An older leader executes commands without this record.
    if next.nodes.iter().any(|member| member.fields.declared().is_none()) {
        return next.fields.set_overruled(None);
    }
    let former = old.fields.overruled();
    let is_overruled = |flag: &DeclaredFlag<'_>| match &former {
        None => next.settings_term > 1,
        Some(sums) => {
            sums.contains(&flag.checksum())
                || flag
                    .setting()
                    .is_some_and(|(it, _)| it.text(&old.settings) != it.text(&next.settings))
        }
    };
    let differing = all_flags(next)
        .into_iter()
        .filter(|it| it.setting().is_none() || it.differs_from(&next.settings));
    let sums = differing.filter(is_overruled).map(DeclaredFlag::checksum).collect();
    next.fields.set_overruled(Some(sums));
}
