//! Keeps the list of access tokens equal at all members.
//!
//! A changed entry goes to all members at once. A member that misses it gets it when it compares
//! lists: with every member after its start and in each new epoch, and regularly with a random one.
//!
//! A new instance lacks the revocations that the one before it had stored. Its identity has a mark
//! until its list was complete and on disk once. Meanwhile no starting node relies on that list.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Header, PeerError, PeerReply, PeerRequest, StoreError, log};
use a3_protocol::access::AccessEntries;
use a3_protocol::access::quorum::{self, Replies};
use a3_types::{Epoch, Member, NodeNum, ReplyError, Topology};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{AccessTokens, Informed};

/// How often a node compares its list with that of another member.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before a member is asked again, while the list is incomplete.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a member may take to reply while a client or the start waits.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member may take otherwise. A full list has several megabytes.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);

impl AccessTokens {
    /// Marks a new instance in its identity, before it gets a topology.
    ///
    /// # Errors
    /// The store failed.
    pub(crate) async fn mark_new_instance(&self) -> Result<(), StoreError> {
        let store = &self.parts.store;
        let identity = store.identity();
        if !identity.lacks_tokens && (identity.rebuilding || store.topology().await?.is_none()) {
            store.update_identity(Box::new(|identity| identity.lacks_tokens = true)).await?;
        }
        Ok(())
    }

    /// Asks all members once, and then keeps the list equal in the background.
    ///
    /// The first round waits for more members than it needs. The node thus also learns of
    /// revocations that found no majority.
    pub(crate) async fn start(self: &Arc<Self>) {
        let epoch = self.parts.routing.epoch();
        let replies = self.compare_with_all().await;
        if epoch == self.parts.routing.epoch() {
            self.complete_by(&replies);
        }
        self.parts.spawn.spawn(Box::pin(Arc::clone(self).run()));
    }

    async fn run(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            tokio::select! {
                biased;
                () = epoch.changed() => {}
                _ = join(self.compare_with_each(), self.compare_regularly()) => {}
            }
        }
    }

    /// Compares the list with that of each member, until that has succeeded once.
    async fn compare_with_each(&self) {
        let replies = &Mutex::new(self.own_reply());
        let comparisons = self.others().into_iter().map(|member| async move {
            loop {
                let compared = self.compare(member.node, BACKGROUND_TIMEOUT).await;
                if let Ok(counts) = compared {
                    replies.lock().insert(member.instance, counts);
                    self.complete_by(&replies.lock());
                }
                match (compared, self.is_complete()) {
                    (Ok(true), _) | (Ok(false), true) => return,
                    (Err(_), true) => sleep(COMPARE_INTERVAL).await,
                    (_, false) => sleep(RETRY_INTERVAL).await,
                }
            }
        });
        join_all(comparisons).await;
        // A recovery may have left no other member.
        self.complete_by(&replies.lock());
    }

    /// Saves the list, and compares it with that of a random member, again and again.
    async fn compare_regularly(&self) {
        loop {
            self.drop_expired();
            if let Err(error) = self.save_and_unmark().await {
                log::debug!(%error, "cannot save the list of access tokens");
            }
            sleep(self.parts.jittered(COMPARE_INTERVAL)).await;
            let others = self.others();
            let chosen = self.parts.entropy.below(others.len() as u64) as usize;
            if let Some(Member { node, .. }) = others.get(chosen)
                && let Err(error) = self.compare(*node, BACKGROUND_TIMEOUT).await
            {
                log::debug!(%node, %error, "cannot compare the list of access tokens");
            }
        }
    }

    async fn save_and_unmark(&self) -> Result<(), StoreError> {
        let (store, is_complete) = (&self.parts.store, self.is_complete());
        self.save().await?;
        if is_complete && store.identity().lacks_tokens {
            store.update_identity(Box::new(|identity| identity.lacks_tokens = false)).await?;
        }
        Ok(())
    }

    /// Passes the list on to a majority, before a join or a leave completes. Another majority
    /// may have stored the revocations. Returns whether the change may complete.
    pub(crate) async fn hand_over(&self, topology: &Topology) -> bool {
        if !self.parts.options.needs_tokens || topology.transient_member().is_none() {
            return true;
        }
        let is_handed_over = quorum::is_majority(topology, &self.compare_with_all().await)
            && quorum::is_majority(topology, &self.spread(self.list()).await.replies);
        // Members of release 0.1.0 store no tokens.
        let waits = !is_handed_over && !self.may_have_old_members();
        if waits {
            log::warn!("the topology change waits until a majority stores the access tokens");
        }
        !waits
    }

    fn complete_by(&self, replies: &Replies) {
        if self.holds(quorum::has_every_revocation, replies) {
            let cluster = self.parts.routing.topology().map(|topology| topology.cluster_id);
            self.state.lock().complete_for = cluster;
        }
    }

    /// Applies a rule of [`quorum`] to the topology of this moment.
    pub(super) fn holds(&self, rule: fn(&Topology, &Replies) -> bool, replies: &Replies) -> bool {
        self.parts.routing.topology().is_some_and(|topology| rule(&topology, replies))
    }

    /// Whether the list has all revocations that this member has ever stored.
    fn is_reliable(&self) -> bool {
        let identity = self.parts.store.identity();
        // No instance came before those of the first epoch.
        let is_new = identity.lacks_tokens && self.parts.routing.epoch() != Epoch::FIRST;
        self.is_complete() || !is_new && !identity.rebuilding
    }

    fn own_reply(&self) -> Replies {
        Replies::from([(self.parts.store.identity().instance, self.is_reliable())])
    }

    fn others(&self) -> Vec<Member> {
        let Some(topology) = self.parts.routing.topology() else { return Vec::new() };
        topology.members.iter().filter(|member| member.node != self.parts.me).cloned().collect()
    }

    pub(super) async fn compare_with_all(&self) -> Replies {
        let comparisons = self.others().into_iter().map(|member| async move {
            Some((member.instance, self.compare(member.node, REPLY_TIMEOUT).await.ok()?))
        });
        join_all(comparisons).await.into_iter().flatten().chain(self.own_reply()).collect()
    }

    /// Merges the list of a member, and sends it what it lacks. Returns whether its list counts.
    async fn compare(&self, node: NodeNum, timeout: Duration) -> Result<bool, PeerError> {
        let digest = self.state.lock().list.digest();
        let request = PeerRequest::Access { digest, list: Bytes::new(), partial: false };
        let (list, counts) = match self.ask(node, request, timeout).await {
            // Release 0.1.0 does not know the call, and has no revocations.
            Err(PeerError::Protocol(_)) if self.may_have_old_members() => return Ok(true),
            reply => reply?,
        };
        if !list.is_empty() {
            let theirs = AccessEntries::decode(&list).map_err(PeerError::Protocol)?;
            self.merge(theirs.clone());
            let lacking = self.state.lock().list.entries().without(&theirs);
            // After a failure, the member fetches them by itself, and this node saves again.
            if !lacking.0.is_empty() {
                let _ = self.send(node, lacking.encode().into()).await;
            }
            let _ = self.save().await;
        }
        Ok(counts)
    }

    fn may_have_old_members(&self) -> bool {
        self.parts.routing.topology().is_some_and(|topology| topology.features.is_default())
    }

    /// Has all members store these entries of the list, and merges their state of the same ones.
    pub(super) async fn spread(&self, entries: AccessEntries) -> Informed {
        let list = &Bytes::from(entries.encode());
        let sent = self.others().into_iter().map(|member| async move {
            let stored = self.send(member.node, list.clone()).await;
            (member.node, member.instance, stored.map_err(ReplyError::Peer))
        });
        let (saved, sent) = join(self.ensure_saved(&entries), join_all(sent)).await;
        let saved = saved
            .map(|()| self.is_reliable())
            .map_err(|error| ReplyError::Other(error.to_string()));
        let own = (self.parts.me, self.parts.store.identity().instance, saved);
        let mut informed = Informed::default();
        for (node, instance, stored) in [own].into_iter().chain(sent) {
            match stored {
                Ok(counts) => {
                    informed.members.push(node);
                    informed.replies.insert(instance, counts);
                }
                Err(reason) => drop(informed.missing.insert(node, reason)),
            }
        }
        informed
    }

    /// Has one member store some entries. Returns whether its list counts.
    async fn send(&self, node: NodeNum, list: Bytes) -> Result<bool, PeerError> {
        let request = PeerRequest::Access { digest: 0, list, partial: true };
        let (list, counts) = self.ask(node, request, REPLY_TIMEOUT).await?;
        self.merge(AccessEntries::decode(&list).map_err(PeerError::Protocol)?);
        Ok(counts)
    }

    async fn ask(
        &self,
        node: NodeNum,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<(Bytes, bool), PeerError> {
        match self.parts.ask(node, request, timeout).await? {
            PeerReply::Access { list, unreliable } => Ok((list, !unreliable)),
            _ => Err(PeerError::Protocol("a reply of the wrong kind".into())),
        }
    }

    /// Answers [`PeerRequest::Access`].
    ///
    /// # Errors
    /// `Refused` if the entries of the request are not on disk.
    pub(crate) async fn answer(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> Result<PeerReply, PeerError> {
        let PeerRequest::Access { digest, list, partial } = request else {
            return Err(PeerError::Protocol("a request of the wrong kind".into()));
        };
        let theirs = AccessEntries::decode(&list).map_err(PeerError::Protocol)?;
        self.merge(theirs.clone());
        self.ensure_saved(&theirs).await.map_err(|error| PeerError::Refused(error.to_string()))?;
        // An instance that was replaced counts the members of an outdated topology.
        let is_member = self.others().iter().any(|member| member.instance == from.instance);
        let unreliable = !is_member || !self.is_reliable();
        let ours = &self.state.lock().list;
        let list = match partial {
            true => ours.only(theirs.0.keys()).without(&theirs).encode(),
            false if ours.digest() == digest => Vec::new(),
            false => ours.entries().encode(),
        };
        Ok(PeerReply::Access { list: list.into(), unreliable })
    }
}
