//! Detects that the node's disk went back in time, and gets the lost data from the other members.
//!
//! The driver of [`protocol::repair::rollback`](a3_protocol::repair::rollback). A starting node
//! asks all members which mark they remember of it. If one remembers a higher mark than the disk
//! has, the start stops: the node rejects all requests, and waits for the members that a renewal
//! needs. Then it saves the renewal on disk and asks to be started again. The store carries out the
//! renewal at that start (docs/internals/recovery.md).
//!
//! A member that did not reply in time may show the loss later. The node then rejects all further
//! messages and starts again at once, which drops all its running requests. The identity file keeps
//! the mark that showed the loss, because the node has written higher marks since. The next start
//! waits until a member has compared that mark. Otherwise a node that finds no member would start
//! again and again.

mod reports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use a3_ports::{
    Header, IdentityUpdate, NodeInfo, NodeState, PeerError, PeerReply, PeerRequest, StoreError, log,
};
use a3_protocol::repair::rollback::{Marks, MarksHeard, RolledBack, can_be_renewed, renewal};
use a3_protocol::topology::ring::Ring;
use a3_types::{Identity, InstanceId, NodeNum, Renewal, Topology};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::parts::NodeParts;
use crate::shared::event_log::EventKind;

/// Timeout of a request to the members.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node that rolled back checks for the members that it needs.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Compares the marks that members remember with this node's disk.
pub(crate) struct Rollback {
    parts: NodeParts,
    me: Identity,
    marks: Mutex<Marks>,
    /// This node's marks may be sent: a member was compared, and the identity file is current.
    confirmed: AtomicBool,
    /// Wakes the task that updates the identity file.
    compared: Notify,
    rolled_back: Mutex<Option<RolledBack>>,
    /// The start continued without a rollback.
    passed: AtomicBool,
    start_again: watch::Sender<bool>,
}

impl Rollback {
    pub(crate) fn new(parts: &NodeParts) -> Arc<Self> {
        let me = parts.store.identity();
        let found = me.unconfirmed_mark.unwrap_or_else(|| parts.store.mark());
        Arc::new(Self {
            me,
            parts: parts.clone(),
            marks: Mutex::new(Marks::new(found)),
            confirmed: AtomicBool::new(false),
            compared: Notify::new(),
            rolled_back: Mutex::default(),
            passed: AtomicBool::new(false),
            start_again: watch::Sender::new(false),
        })
    }

    /// Returns this node's mark and the receiver's, for the header of a message to that instance.
    pub(crate) fn marks_for(&self, to: Option<InstanceId>) -> (Option<u64>, Option<u64>) {
        let Some(to) = to else { return (None, None) };
        let marks = self.marks.lock();
        let may_send = self.confirmed.load(Ordering::Acquire) && marks.is_compared(to);
        (may_send.then(|| self.parts.store.mark()), Some(marks.remembered(to)))
    }

    /// Compares the header of a message, before the rest of the message counts.
    ///
    /// # Errors
    /// The node has rolled back, and is about to start again.
    pub(crate) fn receive(&self, from: &Header, to: Option<InstanceId>) -> Result<(), PeerError> {
        if from.instance == self.me.instance {
            // Seeds may include this node.
            return Ok(());
        }
        let remembered = to.and(from.known_mark);
        let reported = MarksHeard { from: (from.node, from.instance), mark: from.mark, remembered };
        let compared = self.marks.lock().receive(&reported, self.parts.store.mark());
        match compared {
            Ok(()) if remembered.is_some() && !self.confirmed.load(Ordering::Relaxed) => {
                self.compared.notify_one()
            }
            Ok(()) => {}
            Err(found) => {
                self.note_rollback(found);
                self.compared.notify_one();
            }
        }
        // Until the start continues, no client is served, and replies show which members exist.
        self.waiting()
            .filter(|_| self.passed.load(Ordering::SeqCst))
            .map_or(Ok(()), |why| Err(PeerError::Refused(why)))
    }

    fn note_rollback(&self, found: RolledBack) {
        let is_first = {
            let mut known = self.rolled_back.lock();
            let before = *known;
            // A node that keeps its instance must continue above every mark that it has sent.
            *known = before.into_iter().chain([found]).max_by_key(|found| found.remembered);
            before.is_none()
        };
        if is_first {
            log::error!("{}", self.waiting().unwrap_or_default());
            let text = format!(
                "lost acknowledged data: its disk is older than what {} received from it",
                found.member
            );
            self.parts.events.note(self.me.node, EventKind::Damage, text);
        }
    }

    /// Returns the reason why the node rejects all requests, as text for people. `None` if it has
    /// not rolled back.
    pub(crate) fn waiting(&self) -> Option<String> {
        let (found, node) = (*self.rolled_back.lock(), self.me.node);
        match found {
            Some(found) => Some(format!(
                "{node} lost acknowledged data: its disk is older than what {} received from it; it rejects all requests until \
                 enough members with the other copies serve, and then gets the data from them",
                found.member
            )),
            None if self.awaits_member() => Some(format!(
                "{node} lost acknowledged data, as another member reported; it rejects all \
                 requests until a member replies; SEEDS can name the members"
            )),
            None => None,
        }
    }

    /// Whether a loss was found in an earlier run, and no member has compared the disk since.
    fn awaits_member(&self) -> bool {
        self.me.awaits_member && !self.marks.lock().is_any_compared()
    }

    /// Asks all members which mark they remember of this node, and waits up to a second for their
    /// replies. Never returns if the node has rolled back.
    ///
    /// # Errors
    /// The topology cannot be read.
    pub(crate) async fn compare_disk(&self) -> Result<(), StoreError> {
        let mut topology = self.parts.store.topology().await?.map(Arc::new);
        let mut logged = false;
        loop {
            // At its first start, no member can remember the instance.
            if self.me.generation > 1 {
                let reports = self.report_at_start(topology.as_deref());
                topology = tokio::join!(biased; self.newest_topology(topology.clone()), reports).0;
            }
            let found = {
                let rolled_back = self.rolled_back.lock();
                self.passed.store(rolled_back.is_none() && !self.awaits_member(), Ordering::SeqCst);
                *rolled_back
            };
            if self.passed.load(Ordering::SeqCst) {
                self.compared.notify_one();
                return Ok(());
            }
            match (found, &topology) {
                (Some(found), Some(topology)) if self.renew(found, topology).await => {
                    self.start_again.send_replace(true);
                    std::future::pending::<()>().await;
                }
                (None, _) if !logged => {
                    log::error!("{}", self.waiting().unwrap_or_default());
                    logged = true;
                }
                _ => {}
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the newest of this topology and those of the members.
    async fn newest_topology(&self, ours: Option<Arc<Topology>>) -> Option<Arc<Topology>> {
        let replies = self.ask_all(ours.as_deref(), PeerRequest::Topology).await;
        let theirs = replies.into_iter().filter_map(|reply| match reply {
            PeerReply::Topology { topology } => topology,
            _ => None,
        });
        ours.into_iter().chain(theirs).max_by_key(|topology| topology.epoch)
    }

    /// Updates the identity file, for the node's life. Once a member was compared, the next start
    /// compares with the mark on disk. If the node must start again, that start compares with the
    /// mark that showed the loss.
    pub(crate) async fn keep_identity(self: Arc<Self>) {
        loop {
            self.compared.notified().await;
            let found = *self.rolled_back.lock();
            let is_due = found.is_some() || self.marks.lock().is_any_compared();
            let is_done = found.is_none() && self.confirmed.load(Ordering::Relaxed);
            if !self.passed.load(Ordering::SeqCst) || !is_due || is_done {
                continue;
            }
            let update: IdentityUpdate = match found {
                Some(found) => Box::new(move |identity| {
                    identity.renewal.get_or_insert(Renewal::Compare { mark: found.held });
                }),
                None => Box::new(|identity| {
                    (identity.unconfirmed_mark, identity.awaits_member) = (None, false)
                }),
            };
            let saved = self.parts.store.update_identity(update).await;
            if let Err(error) = &saved {
                // The next message tries again, or the next start finds the loss again.
                log::warn!(%error, "cannot replace the identity file");
            }
            if found.is_some() {
                self.start_again.send_replace(true);
                return;
            }
            self.confirmed.store(saved.is_ok(), Ordering::Release);
        }
    }

    /// Saves what the next start has to do, if the members that have the lost data serve. Returns
    /// whether it was saved.
    async fn renew(&self, found: RolledBack, topology: &Arc<Topology>) -> bool {
        let (ring, me) = (Ring::new(Arc::clone(topology)), self.me.node);
        if !can_be_renewed(&ring, me, &self.serving(topology).await) {
            return false;
        }
        let renewal = renewal(&ring, me, found);
        let others = topology
            .members
            .iter()
            .filter(|member| member.node != me)
            .map(|member| &member.mesh_address);
        // An older identity may name no member, but the node needs one to rejoin.
        let mut known: BTreeSet<String> = others.cloned().collect();
        let cluster = topology.cluster_id;
        let update = move |identity: &mut Identity| {
            known.append(&mut std::mem::take(&mut identity.known_addresses).into_iter().collect());
            (identity.cluster, identity.known_addresses) =
                (Some(cluster), known.into_iter().collect());
            identity.renewal.get_or_insert(renewal);
        };
        // Under an older topology, a later recovery could seem to end the rebuild.
        let saved = match self.parts.store.save_topology(Arc::clone(topology)).await {
            Ok(()) => self.parts.store.update_identity(Box::new(update)).await,
            failed => failed,
        };
        if let Err(error) = &saved {
            log::warn!(%error, "cannot write the new identity to disk");
        }
        saved.is_ok()
    }

    /// Returns the members that report themselves as serving. Reports about others may be old.
    async fn serving(&self, topology: &Topology) -> BTreeSet<NodeNum> {
        let request = PeerRequest::NodeInfo { digest: Vec::new() };
        let infos =
            |reply| if let PeerReply::NodeInfo { infos, .. } = reply { infos } else { Vec::new() };
        let known: Vec<NodeInfo> = self
            .ask_all(Some(topology), request.clone())
            .await
            .into_iter()
            .flat_map(infos)
            .collect();
        let requests =
            topology.members.iter().filter(|member| member.node != self.me.node).map(|member| {
                let now = known
                    .iter()
                    .find(|info| info.stamp.instance == member.instance)
                    .map(|info| &info.mesh_address);
                let address = now.unwrap_or(&member.mesh_address);
                let reply = self.parts.ask_at(address, request.clone(), REPLY_TIMEOUT);
                async move {
                    let own = reply.await.map(infos).unwrap_or_default();
                    let serves = |info: &NodeInfo| {
                        info.stamp.instance == member.instance && info.state == NodeState::Serving
                    };
                    own.iter().any(serves).then_some(member.node)
                }
            });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Asks all known addresses of members at once, and returns the replies.
    async fn ask_all(&self, topology: Option<&Topology>, request: PeerRequest) -> Vec<PeerReply> {
        let members = topology.into_iter().flat_map(|topology| &topology.members);
        let listed =
            members.filter(|member| member.node != self.me.node).map(|member| &member.mesh_address);
        let seeds = self.parts.seed_addresses();
        let addresses: BTreeSet<&String> =
            listed.chain(&self.me.known_addresses).chain(&seeds).collect();
        let requests = addresses
            .into_iter()
            .map(|address| self.parts.ask_at(address, request.clone(), REPLY_TIMEOUT));
        join_all(requests).await.into_iter().filter_map(Result::ok).collect()
    }

    /// Returns when the node must be started again to get back what its disk lost.
    pub(crate) async fn start_again(&self) {
        // The sender lives as long as `self`.
        let _ = self.start_again.subscribe().wait_for(|due| *due).await;
    }
}

#[cfg(test)]
mod tests {
    use a3_ports::Spawn as _;
    use a3_types::Hlc;
    use tokio::time::timeout;
    use uuid::Uuid;

    use super::*;
    use crate::testing::fakes::{Disk, FakeClock, FakePeers, FakeStore, new_disk};
    use crate::testing::parts::new_parts;
    use crate::testing::world::Tasks;

    const LONG: Duration = Duration::from_secs(60);

    /// Starts a run of that disk, in which no member replies.
    fn life(disk: &Arc<Disk>, tasks: &Arc<Tasks>) -> Arc<Rollback> {
        let (store, wall) = (FakeStore::on(disk), FakeClock::at(0));
        let life = Rollback::new(&new_parts(FakePeers::new(), &store, &wall, tasks));
        tasks.spawn(Box::pin(Arc::clone(&life).keep_identity()));
        life
    }

    fn disk(identity: impl FnOnce(&mut Identity)) -> Arc<Disk> {
        let disk = new_disk(1, 1);
        disk.lock().identity.generation = 2;
        identity(&mut disk.lock().identity);
        disk
    }

    /// Receives a message from that member.
    fn receive_from(life: &Rollback, node: u16, known_mark: Option<u64>) -> Result<(), PeerError> {
        let instance = InstanceId(Uuid::from_u128(node.into()));
        let (node, hlc) = (NodeNum(node), Hlc::ZERO);
        let from =
            Header { cluster: None, node, instance, hlc, wall_ms: 0, mark: None, known_mark };
        life.receive(&from, Some(life.me.instance))
    }

    #[tokio::test(start_paused = true)]
    async fn loss_shown_while_serving_is_kept_for_the_next_start() {
        let (disk, tasks) = (disk(|me| me.unconfirmed_mark = Some(5)), Arc::default());
        let life = life(&disk, &tasks);
        life.compare_disk().await.unwrap();
        receive_from(&life, 2, Some(4)).unwrap();
        sleep(LOOK_EVERY).await;
        assert_eq!(
            disk.lock().identity.unconfirmed_mark,
            None,
            "from now on the disk has higher marks"
        );
        receive_from(&life, 3, Some(7)).unwrap_err();
        timeout(LONG, life.start_again()).await.unwrap();
        assert_eq!(disk.lock().identity.renewal, Some(Renewal::Compare { mark: 5 }));
        tasks.crash();
    }

    #[tokio::test(start_paused = true)]
    async fn start_after_a_loss_waits_until_a_member_compared_the_disk() {
        let disk = disk(|me| (me.unconfirmed_mark, me.awaits_member) = (Some(5), true));
        let tasks = Arc::default();
        let life = life(&disk, &tasks);
        let mut start = std::pin::pin!(life.compare_disk());
        assert!(timeout(LONG, &mut start).await.is_err());
        receive_from(&life, 2, None).unwrap();
        assert!(timeout(LONG, &mut start).await.is_err(), "an older program remembers nothing");
        assert!(life.waiting().unwrap().contains("SEEDS"));
        receive_from(&life, 2, Some(0)).unwrap();
        timeout(LONG, &mut start).await.unwrap().unwrap();
        sleep(LOOK_EVERY).await;
        let me = disk.lock().identity.clone();
        assert_eq!((me.unconfirmed_mark, me.awaits_member, life.waiting()), (None, false, None));
        tasks.crash();
    }
}
