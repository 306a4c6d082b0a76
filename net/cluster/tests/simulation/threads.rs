//! The threads of a simulated node that execute the steps of the shipped state machines in
//! [`ringcache_cluster::duties`]. A step that needs the workers completes in their next turn.

use std::collections::BTreeMap;
use std::time::Duration;

use ringcache_cluster::duties::{
    ComparisonState, ExportStep, GroupKeeper, GroupStep, ImportInput, ImportStep, LogPosition,
    MoveReply, MoveRequest, SlotExporter, SlotImporter, SourceLinks, StepOutcome, pause_length,
};
use ringcache_cluster::{Address, Assignment, ClusterNode, NodeId, SlotRange, Time};

use crate::records::{DataMessage, DataPath, KEYS, Records, keys_in, position};

const REPLY_TIME_MAX: Duration = Duration::from_millis(900);

/// The receiver of a [`DataMessage`].
pub enum Recipient {
    Process(NodeId),
    Address(Address),
}

#[derive(Default)]
pub struct Threads {
    keeper: GroupKeeper,
    /// The step that waits for the workers.
    group_step: Option<GroupStep>,
    group_positions: Option<Vec<LogPosition>>,
    group_wakes_at: Time,
    importer: SlotImporter,
    import_step: Option<ImportStep>,
    import_outcome: StepOutcome,
    import_wakes_at: Time,
    /// The number of the request whose reply the importer waits for.
    awaited: Option<u64>,
    last_request: u64,
    source: Option<Address>,
    copy: Option<SlotCopy>,
    exporters: BTreeMap<NodeId, SlotExporter>,
    /// Targets whose requests wait for the workers.
    fenced_for: Vec<(NodeId, u64)>,
    pause_ends_at: Option<Time>,
    role: Option<(u64, Assignment)>,
    /// The number of further copies that lose a record: a key reads as missing.
    pub faulty_copies: u32,
    /// The comparisons that have found a difference.
    pub differences: u32,
    pub outbox: Vec<(Recipient, DataMessage)>,
}

struct SlotCopy {
    number: u64,
    slots: SlotRange,
    /// The process that sends it, and its session.
    origin: Option<(NodeId, u64)>,
    length: Option<usize>,
    has_gap: bool,
    is_finished: bool,
    /// The key whose record this copy does not install.
    lost_key: Option<usize>,
    comparison: ComparisonState,
}

impl SlotCopy {
    /// Installs the values that the source has at this length of its log. A running comparison ends
    /// with them, unless they are older than the copy.
    fn install(&mut self, records: &mut Records, length: usize, versions: [u64; KEYS], now: Time) {
        let mut installed = versions;
        self.lost_key.into_iter().for_each(|key| installed[key] = 0);
        records.install(self.slots, installed, now);
        self.length = self.length.max(Some(length));
        if matches!(self.comparison, ComparisonState::Running { .. }) && self.length == Some(length)
        {
            let unequal =
                keys_in(self.slots).filter(|key| records.versions[*key] != versions[*key]);
            self.comparison = match unequal.count() {
                0 => ComparisonState::Equal,
                count => ComparisonState::Different(count as u64),
            };
        }
    }
}

impl Threads {
    pub fn assign(&mut self, number: u64, role: Assignment) {
        self.role = Some((number, role));
    }

    /// Ends the waits for a change of the topology.
    pub fn wake(&mut self) {
        self.group_wakes_at = Time::ZERO;
        if self.awaited.is_none() {
            self.import_wakes_at = Time::ZERO;
        }
    }

    pub fn needs_workers(&self) -> bool {
        self.group_step.is_some() || self.import_step.is_some() || self.needs_finished_writes()
    }

    /// Whether the writes that are in flight between workers must be executed before the turn.
    pub fn needs_finished_writes(&self) -> bool {
        self.role.is_some()
            || self.group_step == Some(GroupStep::FinishWrites)
            || self.import_step.as_ref().is_some_and(|it| !matches!(it, ImportStep::Settle(_)))
            || !self.fenced_for.is_empty()
    }

    /// Completes the steps that wait for the workers.
    pub fn turn(&mut self, node: &mut ClusterNode, records: &mut Records, now: Time) {
        if let Some((number, role)) = self.role.take() {
            records.set_role(&role);
            node.role_assumed(number);
        }
        if let Some(GroupStep::NotePositions | GroupStep::FinishWrites) = self.group_step.take() {
            self.group_positions = Some(vec![records.new_position(now)]);
        }
        match self.import_step.take() {
            Some(ImportStep::Clear(slots)) => records.clear(slots, now),
            Some(ImportStep::Free(slots)) => records.free(slots, now),
            Some(ImportStep::Evict) => {
                records.clear(SlotRange::ALL, now);
                self.import_outcome = StepOutcome::Positions(vec![records.new_position(now)]);
            }
            Some(_) => {
                self.copy.iter_mut().for_each(|copy| copy.is_finished = true);
                self.import_outcome = StepOutcome::Positions(vec![records.new_position(now)]);
            }
            None => {}
        }
        for (target, number) in std::mem::take(&mut self.fenced_for) {
            let reply = MoveReply::Fenced { flushed: 0, positions: vec![records.position()] };
            self.outbox.push((Recipient::Process(target), DataMessage::Reply { number, reply }));
        }
    }

    /// Lets each thread that does not wait take its next step.
    pub fn run(&mut self, node: &mut ClusterNode, records: &mut Records, now: Time) {
        if self.pause_ends_at.take_if(|end| *end <= now).is_some() {
            node.pause(None);
        }
        if self.group_step.is_none() && now >= self.group_wakes_at {
            node.report().set_position(records.position());
            let positions = self.group_positions.take();
            match self.keeper.step(node, &records.followers(now), positions, now) {
                GroupStep::Wait(time) => self.group_wakes_at = now + time,
                step => self.group_step = Some(step),
            }
        }
        while self.import_step.is_none() && now >= self.import_wakes_at {
            self.import(node, records, now);
        }
    }

    fn import(&mut self, node: &mut ClusterNode, records: &mut Records, now: Time) {
        let outcome = match self.awaited.take() {
            Some(_) => StepOutcome::Failed("no reply".into()),
            None => std::mem::take(&mut self.import_outcome),
        };
        let links = self.copy.as_ref().map_or_else(SourceLinks::default, |copy| SourceLinks {
            positions: vec![copy.length.map_or(0, position)],
            has_gap: copy.has_gap,
            ..SourceLinks::default()
        });
        let comparison = self.copy.as_ref().map(|copy| copy.comparison).unwrap_or_default();
        let input = ImportInput { outcome, followers: records.followers(now), links, comparison };
        let step = self.importer.step(node, &input, now);
        let end = self.importer.take_end();
        if end.is_some_and(|end| end.difference.is_some()) {
            assert!(self.copy.as_ref().is_some_and(|it| it.lost_key.is_some()), "a false alarm");
            self.differences += 1;
        }
        match step {
            ImportStep::Wait(time) | ImportStep::Follow(time) => self.import_wakes_at = now + time,
            step @ (ImportStep::Clear(_)
            | ImportStep::Free(_)
            | ImportStep::Evict
            | ImportStep::Settle(_)) => self.import_step = Some(step),
            ImportStep::Ask(address, request) => {
                self.last_request += 1;
                (self.awaited, self.import_wakes_at) =
                    (Some(self.last_request), now + REPLY_TIME_MAX);
                let message = DataMessage::Ask { number: self.last_request, request };
                self.outbox.push((Recipient::Address(address.clone()), message));
                self.source = Some(address);
            }
            ImportStep::OpenLinks { slots, .. } => {
                let lost_key = keys_in(slots).next().filter(|_| self.faulty_copies > 0);
                self.faulty_copies -= u32::from(lost_key.is_some());
                self.copy = Some(SlotCopy {
                    number: records.new_link(),
                    slots,
                    origin: None,
                    length: None,
                    has_gap: false,
                    is_finished: false,
                    lost_key,
                    comparison: ComparisonState::Idle,
                });
            }
            ImportStep::Compare { .. } => {
                let copy = self.copy.as_mut().expect("only a copy is compared");
                copy.comparison = ComparisonState::Running { steps: 0, is_waiting: false };
            }
            ImportStep::CloseLinks => self.copy = None,
        }
    }

    /// Keeps the links of a replica and of a target busy.
    pub fn poll_links(&mut self, records: &Records) {
        self.outbox.extend(records.pull().map(|(to, pull)| (Recipient::Process(to), pull)));
        if let Some((copy, source)) = self.copy.as_ref().zip(self.source.clone()) {
            let fetch = DataMessage::Fetch { copy: copy.number, length: copy.length };
            self.outbox.push((Recipient::Address(source), fetch));
        }
    }

    pub fn receive(
        &mut self,
        node: &mut ClusterNode,
        records: &mut Records,
        (from, path): (NodeId, DataPath),
        message: DataMessage,
        now: Time,
    ) {
        let answer = match message {
            DataMessage::Ask { number, request } => {
                let reply = self.export(node, records, (from, number), request, now);
                reply.map(|reply| DataMessage::Reply { number, reply })
            }
            DataMessage::Reply { number, reply } => {
                if self.awaited.take_if(|awaited| *awaited == number).is_some() {
                    (self.import_outcome, self.import_wakes_at) =
                        (StepOutcome::Replied(reply), now);
                }
                None
            }
            DataMessage::Fetched { copy: number, session, length, versions, locks } => {
                let copy = self.copy.as_mut().filter(|it| it.number == number && !it.is_finished);
                if let Some(copy) = copy {
                    copy.has_gap |= *copy.origin.get_or_insert((from, session)) != (from, session);
                    copy.install(records, length, versions, now);
                    records.install_locks(copy.slots, locks, now);
                }
                None
            }
            message => records.receive((from, path), message, now),
        };
        self.outbox.extend(answer.map(|answer| (Recipient::Process(from), answer)));
    }

    fn export(
        &mut self,
        node: &mut ClusterNode,
        records: &Records,
        (target, number): (NodeId, u64),
        request: MoveRequest,
        now: Time,
    ) -> Option<MoveReply> {
        if matches!(request, MoveRequest::Begin(_)) {
            self.exporters.remove(&target);
        }
        let exporter = self.exporters.entry(target).or_insert(SlotExporter::new(target));
        match exporter.answer(node, request, &records.followers(now), now) {
            ExportStep::Refuse => Some(MoveReply::Unknown),
            ExportStep::Describe { slots, behind_since, .. } => {
                if let Some(since) = behind_since.filter(|_| self.pause_ends_at.is_none()) {
                    self.pause_ends_at = Some(now + pause_length(now - since));
                    node.pause(Some(slots));
                }
                Some(MoveReply::Serving { flushed: 0, bytes: 0, keys: 0 })
            }
            ExportStep::FinishWrites => {
                self.fenced_for.push((target, number));
                None
            }
        }
    }
}
