//! Members exchange what shows whether a disk is behind: the marks that they know, and their purge
//! floors.
//!
//! A starting node exchanges reports with all members before it answers any request. So marks
//! survive a rolling restart, and a node that starts later shows the floors to an earlier one. Each
//! pair of members exchanges them again in each epoch, which also covers a node that started alone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::repair::missed_floors::is_settled_replica;
use a3_types::{DiskReport, Features, Hlc, NodeNum, Slot, Topology};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{LOOK_EVERY, REPLY_TIMEOUT, Rollback};

impl Rollback {
    fn report(&self, topology: Option<&Topology>) -> DiskReport {
        let (node, instance) = (self.me.node, self.me.instance);
        let epoch = topology.map(|topology| topology.epoch).unwrap_or_default();
        let Some(topology) = topology else {
            return DiskReport { node, instance, epoch, marks: Vec::new(), floors: Vec::new() };
        };
        let marks = self.marks.lock().to_pass_on(topology);
        // A node that is being rebuilt is no source.
        let is_source = self.parts.store.identity().is_whole_member();
        let floors = Slot::all()
            .filter(|slot| is_source && is_settled_replica(topology, node, *slot))
            .map(|slot| (slot, self.parts.store.floor(slot).floor.written))
            .filter(|(_, floor)| *floor > Hlc::ZERO);
        DiskReport { node, instance, epoch, marks, floors: floors.collect() }
    }

    fn take_report(&self, report: &DiskReport) {
        if report.instance == self.me.instance {
            return;
        }
        let sent = self.confirmed.load(Ordering::Acquire).then(|| self.parts.store.mark());
        let compared = self.marks.lock().receive_passed_on(report, self.me.instance, sent);
        if let Err(found) = compared {
            self.note_rollback(found);
            self.compared.notify_one();
        }
        self.parts.missed.update(|floors| floors.insert(report));
    }

    /// Takes the report of another node, and returns this node's.
    pub(crate) async fn answer_report(&self, report: &DiskReport) -> PeerReply {
        let topology = match self.parts.routing.topology() {
            // Both nodes may be starting.
            None => self.parts.store.topology().await.ok().flatten().map(Arc::new),
            current => current,
        };
        self.take_report(report);
        PeerReply::DiskReport(self.report(topology.as_deref()))
    }

    /// Exchanges reports with all known addresses, before a topology is active.
    pub(super) async fn report_at_start(&self, stored: Option<&Topology>) {
        let request = PeerRequest::DiskReport(self.report(stored));
        for reply in self.ask_all(stored, request).await {
            if let PeerReply::DiskReport(report) = reply {
                self.take_report(&report);
            }
        }
    }

    /// Exchanges reports with each member once in each epoch, for the node's life.
    pub(crate) async fn keep_reporting(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            epoch.get();
            tokio::select! {
                biased;
                () = epoch.changed() => {}
                () = self.parts.missed.suspected.notified() => {}
                () = async { self.report_to_members().await; std::future::pending().await } => {}
            }
        }
    }

    async fn report_to_members(&self) {
        let topology = self.parts.routing.ring().map(|ring| Arc::clone(ring.topology()));
        let Some(topology) = topology.filter(|t| t.features >= Features::DISK_REPORTS) else {
            return;
        };
        let mut left: BTreeSet<NodeNum> = topology.members.iter().map(|m| m.node).collect();
        left.remove(&self.me.node);
        while !left.is_empty() {
            let reachable = left.iter().filter(|node| self.parts.health.is_reachable(**node));
            let done = join_all(reachable.map(|node| self.report_to(&topology, *node))).await;
            left.retain(|node| !done.contains(&Some(*node)));
            sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the member if it has replied.
    async fn report_to(&self, topology: &Topology, node: NodeNum) -> Option<NodeNum> {
        let request = PeerRequest::DiskReport(self.report(Some(topology)));
        let reply = self.parts.ask(node, request, REPLY_TIMEOUT).await;
        let Ok(PeerReply::DiskReport(report)) = reply else { return None };
        self.take_report(&report);
        Some(node)
    }
}
