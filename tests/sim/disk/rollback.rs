//! Rolls a disk back to an earlier state, including its votes and promises.

use a3_ports::Entropy as _;
use a3_protocol::fallback::HandoffFloors;
use a3_types::{Identity, InstanceId, Renewal, Slot};
use tokio::time::{Duration, Instant};

use super::{Content, Disk, MapRows, Rows, SqlRows};

/// Row storage that may support rollbacks.
pub(crate) trait RollbackRows: Rows {
    /// Returns a copy, if the rows can be copied.
    fn copy(&self) -> Option<Box<dyn RollbackRows>> {
        None
    }

    /// Drops registers and floors, except those of slots that no other node has.
    fn forget_promises(&mut self, _only_copies: &[Slot]) {}
}

impl RollbackRows for SqlRows {}

impl RollbackRows for MapRows {
    fn copy(&self) -> Option<Box<dyn RollbackRows>> {
        Some(Box::new(self.clone()))
    }

    fn forget_promises(&mut self, only_copies: &[Slot]) {
        // Disks are only rolled back in runs where every slot has several replicas.
        assert_eq!(only_copies, []);
        self.registers.clear();
        self.floors.clear();
    }
}

/// How often the disk's progress mark advances, as in the real store.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// When the mark last advanced, and the state of the disk before each advance.
#[derive(Default)]
pub(super) struct MarkHistory {
    marked_at: Option<Instant>,
    /// Earlier states, which are only recorded if the disk will be rolled back.
    states: Vec<Content>,
    is_recording: bool,
}

/// A snapshot of everything on a disk.
pub(crate) struct DiskSnapshot(Content);

impl DiskSnapshot {
    pub(crate) fn instance(&self) -> InstanceId {
        self.0.identity.instance
    }

    pub(crate) fn mark(&self) -> u64 {
        self.0.mark
    }
}

impl Disk {
    /// Returns a copy, if the rows can be copied.
    pub(crate) fn copy(&self) -> Option<DiskSnapshot> {
        copy(&self.content.lock()).map(DiskSnapshot)
    }

    /// Replaces the content while the node is down.
    pub(crate) fn restore_snapshot(&self, DiskSnapshot(state): DiskSnapshot) {
        self.trace
            .log(format_args!("{}'s disk is rolled back to mark {}", self.socket, state.mark));
        *self.content.lock() = state;
    }

    /// Keeps earlier states from now on.
    pub(crate) fn keep_states(&self) {
        self.mark_history.lock().is_recording = true;
    }

    /// Advances the mark if it is due, as part of the next batch's transaction.
    pub(super) fn advance_mark(&self, content: &mut Content) {
        let mut mark_history = self.mark_history.lock();
        if mark_history.marked_at.is_some_and(|index| index.elapsed() < MARK_INTERVAL) {
            return;
        }

        mark_history.marked_at = Some(Instant::now());
        if mark_history.is_recording {
            mark_history.states.extend(copy(content));
        }
        content.mark += 1;
    }

    /// Rolls the disk of a stopped node back to a random state whose mark is below `below_mark`.
    /// Returns false if there is no such state.
    pub(crate) fn roll_back(&self, below_mark: u64, random_bits: u64) -> bool {
        let mut mark_history = self.mark_history.lock();
        let older = mark_history
            .states
            .iter()
            .filter(|state| state.mark < below_mark && state.identity.cluster.is_some())
            .count();

        let back =
            if random_bits.is_multiple_of(2) { 0 } else { random_bits as usize / 2 % older.max(1) };
        let Some(state) = older
            .checked_sub(1 + back)
            .and_then(|index| mark_history.states.get(index))
            .and_then(copy)
        else {
            return false;
        };

        self.restore_snapshot(DiskSnapshot(state));
        mark_history.states.clear();
        true
    }

    /// Opens the disk for a new process and returns its generation. Like the real store, this first
    /// applies any pending renewal of the identity.
    pub(super) fn start(&self) -> u64 {
        self.mark_history.lock().marked_at = None;
        let mut content = self.content.lock();
        if let Some(renewal) = content.identity.renewal.take() {
            self.trace.log(format_args!("{} restarts after a rollback: {renewal:?}", self.socket));
            renew(&mut content, renewal, InstanceId(self.random.uuid()));
        }

        *self.handoff_floors.lock() = HandoffFloors::starting_at(content.clock_reservation);

        let mark = content.mark;
        content.identity.unconfirmed_mark.get_or_insert(mark);
        content.identity.generation += 1;
        content.identity.generation
    }
}

/// Returns a copy, or `None` if the rows cannot be copied.
fn copy(content: &Content) -> Option<Content> {
    Some(Content {
        rows: content.rows.copy()?,
        identity: content.identity.clone(),
        topology: content.topology.clone(),
        proposal: content.proposal.clone(),
        vote: content.vote.clone(),
        access: content.access.clone(),
        clock_reservation: content.clock_reservation,
        mark: content.mark,
    })
}

/// Recovers from a rollback as the real store does at startup. The node either waits for a member
/// to compare marks with, or discards its own promises and votes.
fn renew(content: &mut Content, renewal: Renewal, instance: InstanceId) {
    let identity = content.identity.clone();
    let (keeps_instance_above, only_copies) = match renewal {
        Renewal::Compare { mark } => {
            content.identity =
                Identity { unconfirmed_mark: Some(mark), awaits_member: true, ..identity };
            return;
        }
        Renewal::Forget { keeps_instance_above, only_copies } => {
            (keeps_instance_above, only_copies)
        }
    };

    content.rows.forget_promises(&only_copies);
    content.proposal = None;
    content.vote = None;
    content.mark = keeps_instance_above.unwrap_or_default();
    content.identity = if let Some(mark) = keeps_instance_above {
        identity.after_rollback(mark)
    } else {
        content.topology = None;
        identity.successor(instance)
    };
}
