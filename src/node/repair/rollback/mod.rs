//! Detects that this node's disk has been rolled back, and recovers the lost data from its peers.
//!
//! This is the driver of [`protocol::repair::rollback`](a3_protocol::repair::rollback). At startup,
//! the node asks every member for the highest mark that it has received from this node. If one is
//! higher than the mark on disk, startup halts: the node rejects all requests and waits until
//! enough members are up to restore its data. It then saves a *renewal* in its identity file and
//! restarts, and the store carries out the renewal when it opens (docs/internals/recovery.md).
//!
//! A member that did not reply in time may reveal the rollback later. The node then rejects all
//! further messages and restarts immediately, dropping its requests in progress. Because it has
//! written higher marks in the meantime, it saves the mark that revealed the rollback in the
//! identity file. The next startup waits until that mark has been checked against some member, so
//! that an isolated node does not end up in a restart loop.

mod original;
mod reports;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::{Header, IdentityUpdate, NodeInfo, NodeState, PeerError, PeerReply, PeerRequest};
use a3_protocol::repair::rollback::{
    DiskMarkTracker, ReceivedMarks, RollbackEvidence, can_restore_from_peers, choose_renewal,
};
use a3_protocol::topology::bootstrap::BootstrapConflict;
use a3_protocol::topology::ring::Ring;
use a3_types::{Identity, InstanceId, Member, NodeNum, Renewal, Topology};
use futures_util::future::{join_all, try_join};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;
use crate::topology::bootstrap::BootstrapError;

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait before contacting the members again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long the search for an original runs before the disk check starts. This is enough for most
/// copies to exit before they send a disk report, without waiting twice for an unreachable member.
const SEARCH_HEAD_START: Duration = Duration::from_millis(100);

/// Detects a disk rollback by comparing this node's disk mark, a counter that only increases, with
/// the highest value that other members have seen.
pub(crate) struct RollbackDetector {
    parts: NodeParts,
    identity: Identity,
    disk_marks: Mutex<DiskMarkTracker>,
    /// Set once a member has confirmed our disk mark, and the result is saved in the identity file.
    may_send_disk_marks: AtomicBool,
    /// Wakes the task that updates the identity file.
    disk_marks_compared: Notify,
    rollback_evidence: Mutex<Option<RollbackEvidence>>,
    /// Set once the startup check has finished without finding a rollback.
    startup_check_passed: AtomicBool,
    restart_needed: watch::Sender<bool>,
}

impl RollbackDetector {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        let identity = parts.store.identity();
        let initial_mark = identity.unconfirmed_mark.unwrap_or_else(|| parts.store.disk_mark());
        Arc::new(Self {
            identity,
            parts: parts.clone(),
            disk_marks: Mutex::new(DiskMarkTracker::new(initial_mark)),
            may_send_disk_marks: AtomicBool::new(false),
            disk_marks_compared: Notify::new(),
            rollback_evidence: Mutex::default(),
            startup_check_passed: AtomicBool::new(false),
            restart_needed: watch::Sender::new(false),
        })
    }

    /// Returns the disk marks for an outgoing header: our own, and the last one received from `to`.
    pub(crate) fn disk_marks_for(&self, to: Option<InstanceId>) -> (Option<u64>, Option<u64>) {
        let Some(to) = to else { return (None, None) };
        let marks = self.disk_marks.lock();
        let may_send =
            self.may_send_disk_marks.load(Ordering::Acquire) && marks.is_checked_against(to);
        (may_send.then(|| self.parts.store.disk_mark()), Some(marks.remembered_disk_mark(to)))
    }

    /// Checks an incoming header for evidence of a disk rollback. Call this before processing the
    /// message.
    ///
    /// # Errors
    /// Fails if the disk has been rolled back, in which case the node is about to restart.
    pub(crate) fn check_header(
        &self,
        from: &Header,
        to: Option<InstanceId>,
    ) -> Result<(), PeerError> {
        if from.instance == self.identity.instance {
            // Seeds may include this node.
            return Ok(());
        }

        let remembered = to.and(from.known_mark);
        let reported =
            ReceivedMarks { from: (from.node, from.instance), mark: from.mark, remembered };
        let result = self.disk_marks.lock().receive(&reported, self.parts.store.disk_mark());
        match result {
            Ok(()) if remembered.is_some() && !self.may_send_disk_marks.load(Ordering::Relaxed) => {
                self.disk_marks_compared.notify_one()
            }
            Ok(()) => {}
            Err(rollback) => {
                self.record_rollback(rollback);
                self.disk_marks_compared.notify_one();
            }
        }

        // Let messages through during startup. No clients are being served yet, and we need the
        // replies to find out which members are up.
        match self.wait_reason() {
            Some(reason) if self.startup_check_passed.load(Ordering::SeqCst) => {
                Err(PeerError::Refused(reason))
            }
            _ => Ok(()),
        }
    }

    fn record_rollback(&self, rollback: RollbackEvidence) {
        let is_first = {
            let mut known = self.rollback_evidence.lock();
            let before = *known;
            // Remember the highest disk mark that any member has seen from us. If this node keeps
            // its instance ID, its disk mark must resume above that value.
            *known =
                before.into_iter().chain([rollback]).max_by_key(|rollback| rollback.remembered);
            before.is_none()
        };

        if is_first {
            tracing::error!("{}", self.wait_reason().unwrap_or_default());
            let text = format!(
                "lost acknowledged data: its disk was rolled back (detected by {})",
                rollback.member
            );
            self.parts.events.record(self.identity.node, EventKind::Damage, text);
        }
    }

    /// Explains to the operator why the node is rejecting all requests, if a rollback is the cause.
    pub(crate) fn wait_reason(&self) -> Option<String> {
        let node = self.identity.node;
        let rollback = *self.rollback_evidence.lock();

        match rollback {
            Some(rollback) => Some(format!(
                "{node} lost acknowledged data: its disk was rolled back (detected by {}). This \
                 node will reject all requests until enough replicas are up to restore the data",
                rollback.member
            )),
            None if self.needs_rollback_recheck() => Some(format!(
                "{node} lost acknowledged data, according to another member. This node will \
                 reject all requests until a member replies. If the members' addresses have \
                 changed, list them in SEEDS"
            )),
            None => None,
        }
    }

    /// Whether a disk rollback was detected before the last restart, and we have not compared our
    /// disk mark with any member since.
    fn needs_rollback_recheck(&self) -> bool {
        self.identity.awaits_member && !self.disk_marks.lock().is_checked_against_any_peer()
    }

    /// Checks that the data directory is neither outdated nor a copy of a running node's, waiting
    /// about a second for the members' replies. Never returns if the disk has been rolled back.
    ///
    /// # Errors
    /// Fails if the stored topology cannot be read, or this node is already running elsewhere.
    pub(crate) async fn check_disk_at_startup(&self) -> Result<(), BootstrapError> {
        let topology = self.parts.store.topology().await?.map(Arc::new);
        let disk_check = self.check_disk_marks(topology.clone());
        if !self.may_be_copy(topology.as_deref()) {
            return Ok(disk_check.await?);
        }

        let mut search = pin!(self.check_original_stopped(topology.as_deref()));
        if let Ok(result) = timeout(SEARCH_HEAD_START, &mut search).await {
            result?;
            disk_check.await?;
        } else {
            try_join(search, disk_check).await?;
        }
        Ok(())
    }

    /// Compares the disk with the marks that the members remember.
    async fn check_disk_marks(
        &self,
        mut topology: Option<Arc<Topology>>,
    ) -> Result<(), BootstrapConflict> {
        let mut has_logged = false;
        if let Some(stored) = &topology {
            self.check_database_owner(stored);
        }

        loop {
            // Skip the check on the first startup, when no member can have seen our disk mark yet.
            // If one has seen it anyway, the directory is a copy from before that startup.
            if self.identity.generation > 1 || self.rollback_evidence.lock().is_some() {
                let reports = self.exchange_startup_reports(topology.as_deref());
                let newest = self.newest_topology(topology.clone());
                (topology, ()) = tokio::join!(biased; newest, reports);
            }

            let rollback = {
                let rolled_back = self.rollback_evidence.lock();
                let passed = rolled_back.is_none() && !self.needs_rollback_recheck();
                self.startup_check_passed.store(passed, Ordering::SeqCst);
                *rolled_back
            };
            if self.startup_check_passed.load(Ordering::SeqCst) {
                self.disk_marks_compared.notify_one();
                return Ok(());
            }

            // The higher mark may have come from an original that is still running.
            self.check_original_stopped(topology.as_deref()).await?;

            match (rollback, &topology) {
                (Some(rollback), Some(topology))
                    if self.try_save_renewal(rollback, topology).await =>
                {
                    self.restart().await;
                }
                (Some(_), Some(topology)) => self.check_successor_not_replaced(topology)?,
                (None, _) if !has_logged => {
                    tracing::error!("{}", self.wait_reason().unwrap_or_default());
                    has_logged = true;
                }
                _ => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Fails if this instance still waits to take over its directory, although a later one has
    /// already taken its place. It would wait forever.
    fn check_successor_not_replaced(&self, topology: &Topology) -> Result<(), BootstrapConflict> {
        let Identity { node, instance, succeeds, .. } = &self.identity;
        let Some(member) = topology.member(*node) else { return Ok(()) };
        let is_replaced = member.instance != *instance && !succeeds.contains(&member.instance);
        if !is_replaced || self.parts.store.database_problem().is_none() {
            return Ok(());
        }

        Err(BootstrapConflict::Replaced {
            cluster: topology.cluster_id,
            node: *node,
            listed: member.instance,
            there: member.mesh_address.clone(),
            mine: *instance,
        })
    }

    /// Detects that someone has put a predecessor's database back after this instance was rebuilt.
    /// Disk marks cannot reveal that, because each instance counts its own.
    fn check_database_owner(&self, stored: &Topology) {
        let node = self.identity.node;
        let is_predecessor = |owner: &Member| self.identity.succeeds.contains(&owner.instance);

        if !self.identity.rebuilding && stored.member(node).is_some_and(is_predecessor) {
            let held = self.parts.store.disk_mark();
            self.record_rollback(RollbackEvidence { member: node, remembered: held, held });
        }
    }

    /// Asks the members for their topologies, and returns the newest one, which may be `ours`.
    async fn newest_topology(&self, ours: Option<Arc<Topology>>) -> Option<Arc<Topology>> {
        let replies = self.broadcast(ours.as_deref(), PeerRequest::Topology).await;
        let theirs = replies.into_iter().filter_map(|reply| match reply {
            PeerReply::Topology { topology } => topology,
            _ => None,
        });
        ours.into_iter().chain(theirs).max_by_key(|topology| topology.epoch)
    }

    /// Saves the result of the rollback check to the identity file, in the background.
    ///
    /// If the check passed, the next startup can trust the disk mark in the database again. If it
    /// found a rollback, the next startup must use the disk mark that revealed the rollback.
    pub(crate) async fn update_identity_loop(self: Arc<Self>) {
        loop {
            self.disk_marks_compared.notified().await;
            let rollback = *self.rollback_evidence.lock();
            let is_due = rollback.is_some() || self.disk_marks.lock().is_checked_against_any_peer();
            let is_done = rollback.is_none() && self.may_send_disk_marks.load(Ordering::Relaxed);
            if !self.startup_check_passed.load(Ordering::SeqCst) || !is_due || is_done {
                continue;
            }

            let update: IdentityUpdate = match rollback {
                Some(rollback) => Box::new(move |identity| {
                    identity.renewal.get_or_insert(Renewal::Compare { mark: rollback.held });
                }),
                None => Box::new(|identity| {
                    identity.unconfirmed_mark = None;
                    identity.awaits_member = false;
                }),
            };
            let result = self.parts.store.update_identity(update).await;
            if let Err(error) = &result {
                // The next message triggers a retry, or the next startup rediscovers the rollback.
                tracing::warn!(%error, "cannot update the identity file");
            }

            if rollback.is_some() {
                self.restart_needed.send_replace(true);
                return;
            }
            self.may_send_disk_marks.store(result.is_ok(), Ordering::Release);
        }
    }

    /// Schedules a rebuild for the next startup, provided that enough members are up to restore the
    /// lost data. Returns whether it was scheduled.
    async fn try_save_renewal(&self, rollback: RollbackEvidence, topology: &Arc<Topology>) -> bool {
        let ring = Ring::new(Arc::clone(topology));
        let me = self.identity.node;
        if !can_restore_from_peers(&ring, me, &self.serving_members(topology).await) {
            return false;
        }

        // A scratch store would forget the renewal, so first take over the real directory.
        if self.parts.store.database_problem().is_some() {
            let is_admitted =
                topology.member(me).is_some_and(|member| member.instance == self.identity.instance);
            return is_admitted && self.parts.store.record_admission().await.is_ok();
        }

        // The rolled-back identity file may not list any peers, but we need one to rejoin.
        let mut addresses: BTreeSet<String> =
            self.peers_in(topology).map(|member| member.mesh_address.clone()).collect();
        let renewal = choose_renewal(&ring, me, rollback);
        let cluster = topology.cluster_id;
        let update = move |identity: &mut Identity| {
            addresses.extend(std::mem::take(&mut identity.known_addresses));
            identity.known_addresses = addresses.into_iter().collect();
            identity.cluster = Some(cluster);
            identity.renewal.get_or_insert(renewal);
        };

        // Save the current topology first. If the node restarted with an older topology, it could
        // mistake a past cluster recovery for a new one, and stop rebuilding too early.
        let result = match self.parts.store.save_topology(Arc::clone(topology)).await {
            Ok(()) => self.parts.store.update_identity(Box::new(update)).await,
            failed => failed,
        };
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot write the new identity to disk");
        }
        result.is_ok()
    }

    /// Returns the other members that are serving. Gossip may be stale, so we use it only to find
    /// each member's current address, and then ask the member itself.
    async fn serving_members(&self, topology: &Topology) -> BTreeSet<NodeNum> {
        let request = PeerRequest::NodeInfo { digest: Vec::new() };
        let replies = self.broadcast(Some(topology), request.clone()).await;
        let gossip: Vec<NodeInfo> = replies.into_iter().flat_map(node_infos).collect();

        let requests = self.peers_in(topology).map(|member| {
            let latest_info = gossip.iter().find(|info| info.stamp.instance == member.instance);
            let address = latest_info.map_or(&member.mesh_address, |info| &info.mesh_address);
            let reply = self.parts.call_address(address, request.clone(), REPLY_TIMEOUT);

            async move {
                let infos = reply.await.map(node_infos).unwrap_or_default();
                let is_serving = infos.iter().any(|info| {
                    info.stamp.instance == member.instance && info.state == NodeState::Serving
                });
                is_serving.then_some(member.node)
            }
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    fn peers_in<'a>(&self, topology: &'a Topology) -> impl Iterator<Item = &'a Member> {
        topology.members.iter().filter(|member| member.node != self.identity.node)
    }

    /// Returns every address at which a member may be found.
    fn peer_addresses(&self, topology: Option<&Topology>) -> BTreeSet<String> {
        let mut addresses = BTreeSet::from_iter(self.parts.seed_addresses());
        addresses.extend(self.identity.known_addresses.iter().cloned());
        if let Some(topology) = topology {
            addresses.extend(self.peers_in(topology).map(|member| member.mesh_address.clone()));
        }
        addresses
    }

    /// Sends the request to all known addresses concurrently, and returns the successful replies.
    async fn broadcast(&self, topology: Option<&Topology>, request: PeerRequest) -> Vec<PeerReply> {
        let requests = self
            .peer_addresses(topology)
            .into_iter()
            .map(|address| self.parts.call_address(&address, request.clone(), REPLY_TIMEOUT));
        join_all(requests).await.into_iter().filter_map(Result::ok).collect()
    }

    /// Asks for a restart of the process, and never returns.
    pub(crate) async fn restart(&self) {
        self.restart_needed.send_replace(true);
        std::future::pending().await
    }

    /// Waits until the node has to restart in order to recover its lost data.
    pub(crate) async fn wait_for_restart(&self) {
        // The sender lives as long as `self`.
        let _ = self.restart_needed.subscribe().wait_for(|needed| *needed).await;
    }
}

fn node_infos(reply: PeerReply) -> Vec<NodeInfo> {
    match reply {
        PeerReply::NodeInfo { infos, .. } => infos,
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::Spawn as _;
    use a3_types::Hlc;
    use uuid::Uuid;

    use super::*;
    use crate::testing::fakes::{Disk, FakeClock, FakePeers, FakeStore, new_disk};
    use crate::testing::parts::new_parts;
    use crate::testing::world::Tasks;

    const LONG: Duration = Duration::from_secs(60);

    /// Starts a detector on `disk`, with peers that never reply.
    fn start_on(disk: &Arc<Disk>, tasks: &Arc<Tasks>) -> Arc<RollbackDetector> {
        let store = FakeStore::on(disk);
        let wall = FakeClock::at(0);
        let detector = RollbackDetector::new(&new_parts(FakePeers::new(), &store, &wall, tasks));
        tasks.spawn(Box::pin(Arc::clone(&detector).update_identity_loop()));
        detector
    }

    fn disk(identity: impl FnOnce(&mut Identity)) -> Arc<Disk> {
        let disk = new_disk(1, 1);
        disk.lock().identity.generation = 2;
        identity(&mut disk.lock().identity);
        disk
    }

    fn receive_from(
        detector: &RollbackDetector,
        node: u16,
        known_mark: Option<u64>,
    ) -> Result<(), PeerError> {
        let instance = InstanceId(Uuid::from_u128(node.into()));
        let node = NodeNum(node);
        let hlc = Hlc::ZERO;
        let from =
            Header { cluster: None, node, instance, hlc, wall_ms: 0, mark: None, known_mark };
        detector.check_header(&from, Some(detector.identity.instance))
    }

    #[tokio::test(start_paused = true)]
    async fn rollback_detected_while_serving_is_recorded_for_the_next_start() {
        let disk = disk(|me| me.unconfirmed_mark = Some(5));
        let tasks = Arc::default();
        let detector = start_on(&disk, &tasks);
        detector.check_disk_at_startup().await.unwrap();

        receive_from(&detector, 2, Some(4)).unwrap();
        sleep(RETRY_INTERVAL).await;
        assert_eq!(
            disk.lock().identity.unconfirmed_mark,
            None,
            "from now on the disk has higher marks"
        );

        receive_from(&detector, 3, Some(7)).unwrap_err();
        timeout(LONG, detector.wait_for_restart()).await.unwrap();
        assert_eq!(disk.lock().identity.renewal, Some(Renewal::Compare { mark: 5 }));
        tasks.crash();
    }

    #[tokio::test(start_paused = true)]
    async fn start_after_a_loss_waits_until_a_member_compared_the_disk() {
        let disk = disk(|me| (me.unconfirmed_mark, me.awaits_member) = (Some(5), true));
        let tasks = Arc::default();
        let detector = start_on(&disk, &tasks);
        let mut start = pin!(detector.check_disk_at_startup());
        assert!(timeout(LONG, &mut start).await.is_err());

        receive_from(&detector, 2, None).unwrap();
        assert!(timeout(LONG, &mut start).await.is_err(), "an older release remembers no marks");
        assert!(detector.wait_reason().unwrap().contains("SEEDS"));

        receive_from(&detector, 2, Some(0)).unwrap();
        timeout(LONG, &mut start).await.unwrap().unwrap();
        sleep(RETRY_INTERVAL).await;
        let me = disk.lock().identity.clone();
        assert_eq!(
            (me.unconfirmed_mark, me.awaits_member, detector.wait_reason()),
            (None, false, None)
        );
        tasks.crash();
    }
}
