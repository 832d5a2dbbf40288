//! Disks that go back in time: they return to an earlier state, with its votes and promises.

use a3_ports::Entropy as _;
use a3_types::{Identity, InstanceId, Renewal, Slot};
use tokio::time::{Duration, Instant};

use super::{Content, Disk, MapRows, Rows, SqlRows};

/// Rows of a disk that may go back in time.
pub(crate) trait AgingRows: Rows {
    /// Returns a copy, if the rows can be copied.
    fn copy(&self) -> Option<Box<dyn AgingRows>> {
        None
    }

    /// Drops registers and floors, except those of slots that no other node has.
    fn forget_promises(&mut self, _only_copies: &[Slot]) {}
}

impl AgingRows for SqlRows {}

impl AgingRows for MapRows {
    fn copy(&self) -> Option<Box<dyn AgingRows>> {
        Some(Box::new(self.clone()))
    }

    fn forget_promises(&mut self, only_copies: &[Slot]) {
        // Disks go back in time only in worlds where each slot has several copies.
        assert_eq!(only_copies, []);
        self.registers.clear();
        self.floors.clear();
    }
}

/// The time between two marks, as in the store's writer.
const MARK_EVERY: Duration = Duration::from_secs(1);

/// The marks of this life, and the state of the disk before each of them.
#[derive(Default)]
pub(super) struct Ages {
    marked: Option<Instant>,
    /// Earlier states. They are kept only if this disk is to go back.
    states: Vec<Content>,
    kept: bool,
}

/// The whole content of a disk at one moment.
pub(crate) struct DiskCopy(Content);

impl DiskCopy {
    pub(crate) fn instance(&self) -> InstanceId {
        self.0.identity.instance
    }

    pub(crate) fn mark(&self) -> u64 {
        self.0.mark
    }
}

impl Disk {
    /// Returns a copy, if the rows can be copied.
    pub(crate) fn copy(&self) -> Option<DiskCopy> {
        copy(&self.content.lock()).map(DiskCopy)
    }

    /// Replaces the content while the node is down.
    pub(crate) fn put_back(&self, DiskCopy(state): DiskCopy) {
        self.trace.note(format_args!("the disk of {} goes back to mark {}", self.at, state.mark));
        *self.content.lock() = state;
    }

    /// Keeps earlier states from now on.
    pub(crate) fn keep_states(&self) {
        self.ages.lock().kept = true;
    }

    /// Sets the next mark if it is due. It belongs to the transaction of the next batch.
    pub(super) fn count_mark(&self, content: &mut Content) {
        let mut ages = self.ages.lock();
        if ages.marked.is_some_and(|at| at.elapsed() < MARK_EVERY) {
            return;
        }
        ages.marked = Some(Instant::now());
        if ages.kept {
            ages.states.extend(copy(content));
        }
        content.mark += 1;
    }

    /// Returns the disk of a node that is down to a state with a mark below `below_mark`: the
    /// latest such state, or an earlier one. Returns false if there is none.
    pub(crate) fn go_back(&self, below_mark: u64, chance: u64) -> bool {
        let mut ages = self.ages.lock();
        let older = ages
            .states
            .iter()
            .filter(|state| state.mark < below_mark && state.identity.cluster.is_some())
            .count();
        let back = if chance.is_multiple_of(2) { 0 } else { chance as usize / 2 % older.max(1) };
        let Some(state) =
            older.checked_sub(1 + back).and_then(|at| ages.states.get(at)).and_then(copy)
        else {
            return false;
        };
        self.put_back(DiskCopy(state));
        ages.states.clear();
        true
    }

    /// Starts a new life of the node, with a renewed identity if one is due, as the store does.
    pub(super) fn start(&self) -> u64 {
        self.ages.lock().marked = None;
        let mut content = self.content.lock();
        if let Some(renewal) = content.identity.renewal.take() {
            self.trace.note(format_args!("{} starts anew: {renewal:?}", self.at));
            renew(&mut content, renewal, InstanceId(self.random.uuid()));
        }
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
        reserved: content.reserved,
        mark: content.mark,
    })
}

/// Handles a disk that went back in time, as the store does at a start. The node either waits
/// for a member to compare the disk, or deletes its own promises and votes.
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
    (content.proposal, content.vote) = (None, None);
    content.mark = keeps_instance_above.unwrap_or_default();
    content.identity = if let Some(mark) = keeps_instance_above {
        identity.renewed_above(mark)
    } else {
        content.topology = None;
        identity.successor(instance)
    };
}
