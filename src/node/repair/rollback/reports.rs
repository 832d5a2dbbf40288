//! Disk reports, in which members exchange disk marks and purge floors to detect outdated disks.
//!
//! A starting node exchanges reports with all members before it serves any request. This keeps the
//! members from forgetting each other's disk marks during a rolling restart, and tells the running
//! members about the starting node's purge floors. Each pair of members repeats the exchange in
//! every epoch, which also covers a node that was isolated when it started.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use a3_ports::{PeerReply, PeerRequest};
use a3_protocol::repair::missed_floors::is_established_replica;
use a3_types::{DiskReport, Hlc, NodeNum, Slot, Topology};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::{REPLY_TIMEOUT, RETRY_INTERVAL, RollbackDetector};

impl RollbackDetector {
    pub(super) fn disk_report(&self, topology: Option<&Topology>) -> DiskReport {
        let node = self.identity.node;
        let instance = self.identity.instance;
        let epoch = topology.map(|topology| topology.epoch).unwrap_or_default();
        let Some(topology) = topology else {
            return DiskReport { node, instance, epoch, marks: Vec::new(), floors: Vec::new() };
        };

        let marks = self.disk_marks.lock().marks_to_relay(topology);

        // Report no purge floors during a rebuild, because peers could not copy the slots from us
        // yet.
        let is_source = self.parts.store.identity().is_intact_member();
        let floors = Slot::all()
            .filter(|slot| is_source && is_established_replica(topology, node, *slot))
            .map(|slot| (slot, self.parts.store.floor(slot).floor.written))
            .filter(|(_, floor)| *floor > Hlc::ZERO);
        DiskReport { node, instance, epoch, marks, floors: floors.collect() }
    }

    fn process_report(&self, report: &DiskReport) {
        if report.instance == self.identity.instance {
            return;
        }

        let current_mark =
            self.may_send_disk_marks.load(Ordering::Acquire).then(|| self.parts.store.disk_mark());
        let result =
            self.disk_marks.lock().receive_relayed(report, self.identity.instance, current_mark);
        if let Err(rollback) = result {
            self.record_rollback(rollback);
            self.disk_marks_compared.notify_one();
        }

        self.parts.missed.update(|floors| floors.insert(report));
    }

    /// Processes a peer's report, and replies with our own.
    pub(crate) async fn handle_report(&self, report: &DiskReport) -> PeerReply {
        let topology = match self.parts.routing.topology() {
            // We may still be starting up ourselves, so fall back to the topology on disk.
            None => self.parts.store.topology().await.ok().flatten().map(Arc::new),
            current => current,
        };

        self.process_report(report);
        PeerReply::DiskReport(self.disk_report(topology.as_deref()))
    }

    /// Exchanges disk reports with every known address at startup, when no topology is active yet.
    pub(super) async fn exchange_startup_reports(&self, stored: Option<&Topology>) {
        let request = PeerRequest::DiskReport(self.disk_report(stored));
        for reply in self.broadcast(stored, request).await {
            if let PeerReply::DiskReport(report) = reply {
                self.process_report(&report);
            }
        }
    }

    /// Exchanges reports with every member once per epoch, and whenever we suspect a missed purge.
    pub(crate) async fn report_loop(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            epoch.get();
            tokio::select! {
                biased;
                () = epoch.changed() => {}
                () = self.parts.missed.floors_needed.notified() => {}
                () = async { self.report_to_members().await; std::future::pending().await } => {}
            }
        }
    }

    async fn report_to_members(&self) {
        let Some(topology) = self.parts.routing.topology() else { return };

        let mut remaining: BTreeSet<NodeNum> = topology.members.iter().map(|m| m.node).collect();
        remaining.remove(&self.identity.node);
        while !remaining.is_empty() {
            let reachable = remaining.iter().filter(|node| self.parts.health.is_reachable(**node));
            let done = join_all(reachable.map(|node| self.report_to(&topology, *node))).await;
            remaining.retain(|node| !done.contains(&Some(*node)));
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Exchanges disk reports with `node`. Returns `Some(node)` on success.
    async fn report_to(&self, topology: &Topology, node: NodeNum) -> Option<NodeNum> {
        let request = PeerRequest::DiskReport(self.disk_report(Some(topology)));
        let reply = self.parts.call_member(node, request, REPLY_TIMEOUT).await;
        let Ok(PeerReply::DiskReport(report)) = reply else { return None };
        self.process_report(&report);
        Some(node)
    }
}
