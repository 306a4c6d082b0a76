//! A step over the same range of keys in memory and on flash.
//!
//! Records move between the tiers between two steps. A key is still visited exactly once, because
//! each step ends at the same position in both.

use crate::flash::{Entry, FlashTier, Segment, Walked, first_order, rank_of};
use crate::hash::Order;
use crate::record::RecordView;

/// The records on flash that one step can visit.
pub(super) struct FlashRecords<'t> {
    /// The first one is last.
    records: Vec<(Order, Walked<'t>)>,
    /// The step must end before this position.
    end: Option<Order>,
}

impl<'t> FlashRecords<'t> {
    /// Collects the records from `from` on that have been read, and asks for the next ones.
    pub(super) fn collect(
        tier: &'t FlashTier,
        from: Order,
        is_wanted: impl Fn(Entry, &Segment) -> bool,
    ) -> Self {
        let ahead = tier.ahead(rank_of(from), is_wanted);
        let (mut records, mut unread) = (Vec::new(), None);
        for entry in ahead.entries {
            // Records of one rank have no order until they have been read.
            let waits = records.is_empty() || entry.rank() == rank_of(from);
            match tier.walked(entry, waits && unread.is_none_or(|rank| rank == entry.rank())) {
                Some(walked) if unread.is_none() => {
                    records.push((walked.view.hash().order(), walked))
                }
                Some(_) => {}
                None => _ = unread.get_or_insert(entry.rank()),
            }
        }
        records.sort_unstable_by_key(|(order, _)| std::cmp::Reverse(*order));
        records.retain(|(order, _)| *order >= from);
        Self { records, end: unread.or(ahead.end).map(first_order) }
    }

    /// Whether the step can continue at this position.
    pub(super) fn allows(&self, from: Order) -> bool {
        self.end.is_none_or(|end| from < end)
    }

    /// The position before which the next part of the step ends: after the rank of the next record
    /// on flash. A step that began within this rank would have to read the record again.
    pub(super) fn next_stop(&self) -> Option<Order> {
        let after = self.records.last().and_then(|(order, _)| rank_of(*order).checked_add(1));
        after.map(first_order).into_iter().chain(self.end).min()
    }

    /// Removes the next record if it is before `to`, which is `None` at the end of all keys.
    pub(super) fn take_before(&mut self, to: Option<Order>) -> Option<RecordView<'t>> {
        let (_, walked) = self.records.pop_if(|(order, _)| to.is_none_or(|to| *order < to))?;
        walked.consume();
        Some(walked.view)
    }
}

/// Visits the live entries on flash from `from` to before `to`, as exactly as their ranks allow.
pub(crate) fn scan_range(
    tier: &FlashTier,
    (from, to): (Order, Option<Order>),
    mut visit: impl FnMut(Entry, &Segment),
) {
    let is_before = |rank: &u32| to.is_none_or(|to| *rank < rank_of(to));
    let mut next = Some(rank_of(from));
    while let Some(rank) = next.filter(is_before) {
        next = tier.scan(rank, |entry, segment| {
            if is_before(&entry.rank()) {
                visit(entry, segment);
            }
        });
    }
}
