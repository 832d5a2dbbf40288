//! Keeps the list of access tokens in sync across all members.
//!
//! A changed entry is pushed to every member immediately. A member that misses the push catches up
//! by syncing. Each node syncs with all members at startup and in each new epoch, and with one
//! random member periodically.
//!
//! A new instance lacks the revocations that its predecessor had stored. Its identity file
//! therefore has the `lacks_tokens` flag until it has saved a complete list. While the flag is set,
//! other nodes that are starting do not rely on this instance's list.

use std::sync::Arc;
use std::time::Duration;

use a3_ports::{Header, PeerError, PeerReply, PeerRequest, StoreError};
use a3_protocol::access::AccessEntries;
use a3_protocol::access::quorum::{self, ListCompletenessByInstance};
use a3_types::{Epoch, Member, NodeNum, ReplyError, Topology};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{AccessTokens, Acknowledgements};

/// How often a node syncs its list with a random member.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How soon a sync is retried while this node's list is incomplete.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout for requests that a client or the node's startup is waiting for.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for background syncs. It is generous because a full list can be several megabytes.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(10);

impl AccessTokens {
    /// Sets the `lacks_tokens` flag in the identity file if this node is a new instance. This must
    /// happen before the instance saves its first topology.
    ///
    /// # Errors
    /// Fails if the store returns an error.
    pub(crate) async fn mark_new_instance(&self) -> Result<(), StoreError> {
        let store = &self.parts.store;
        let identity = store.identity();
        if !identity.lacks_tokens && (identity.rebuilding || store.topology().await?.is_none()) {
            store.update_identity(Box::new(|identity| identity.lacks_tokens = true)).await?;
        }
        Ok(())
    }

    /// Syncs with all members once, and then keeps syncing in the background.
    ///
    /// The first round waits for every member rather than just a quorum, so that the node also
    /// learns of revocations that never reached a majority.
    pub(crate) async fn start(self: &Arc<Self>) {
        let epoch = self.parts.routing.epoch();
        let replies = self.sync_with_all().await;
        if epoch == self.parts.routing.epoch() {
            self.mark_complete_if_synced(&replies);
        }

        self.parts.spawn.spawn(Box::pin(Arc::clone(self).run()));
    }

    async fn run(self: Arc<Self>) {
        let mut epoch = self.parts.routing.follow_epoch();
        loop {
            tokio::select! {
                biased;
                () = epoch.changed() => {}
                _ = join(self.sync_with_all_until_done(), self.sync_periodically()) => {}
            }
        }
    }

    /// Syncs with every member, retrying each one until it succeeds.
    async fn sync_with_all_until_done(&self) {
        let replies = &Mutex::new(self.own_reply());
        let syncs = self.other_members().into_iter().map(|member| async move {
            loop {
                let result = self.sync_with(member.node, BACKGROUND_TIMEOUT).await;
                if let Ok(is_reliable) = result {
                    replies.lock().insert(member.instance, is_reliable);
                    self.mark_complete_if_synced(&replies.lock());
                }

                match (result, self.has_all_revocations()) {
                    (Ok(true), _) | (Ok(false), true) => return,
                    (Err(_), true) => sleep(SYNC_INTERVAL).await,
                    (_, false) => sleep(RETRY_INTERVAL).await,
                }
            }
        });
        join_all(syncs).await;

        // Check once more, because no sync runs if this node is the cluster's only member.
        self.mark_complete_if_synced(&replies.lock());
    }

    /// Periodically saves the list and syncs it with a random member.
    async fn sync_periodically(&self) {
        loop {
            self.drop_expired();
            if let Err(error) = self.save_and_clear_incomplete_flag().await {
                tracing::debug!(%error, "cannot save the list of access tokens");
            }
            sleep(self.parts.with_jitter(SYNC_INTERVAL)).await;

            let other_members = self.other_members();
            let index = self.parts.entropy.below(other_members.len() as u64) as usize;
            if let Some(Member { node, .. }) = other_members.get(index)
                && let Err(error) = self.sync_with(*node, BACKGROUND_TIMEOUT).await
            {
                tracing::debug!(%node, %error, "cannot sync the list of access tokens");
            }
        }
    }

    /// Saves the token list. If the list is complete, also clears the `lacks_tokens` flag.
    async fn save_and_clear_incomplete_flag(&self) -> Result<(), StoreError> {
        let is_complete = self.has_all_revocations();
        self.save().await?;

        let store = &self.parts.store;
        if is_complete && store.identity().lacks_tokens {
            store.update_identity(Box::new(|identity| identity.lacks_tokens = false)).await?;
        }
        Ok(())
    }

    /// Copies the token list to a majority of the members, so that no revocation is lost when a
    /// member joins or leaves. Returns whether the topology change may complete.
    pub(crate) async fn replicate_for_topology_change(&self, topology: &Topology) -> bool {
        if !self.parts.options.needs_tokens || topology.joining_or_leaving_member().is_none() {
            return true;
        }

        let is_handed_over = quorum::is_majority(topology, &self.sync_with_all().await)
            && quorum::is_majority(topology, &self.replicate(self.list()).await.replies);

        if !is_handed_over {
            tracing::warn!(
                "the topology change is waiting for a majority to store the access tokens"
            );
        }
        is_handed_over
    }

    /// Marks our token list as complete once we have synced with enough members to be sure that we
    /// have seen every successful revocation.
    fn mark_complete_if_synced(&self, replies: &ListCompletenessByInstance) {
        if self.satisfies_quorum_rule(quorum::has_every_revocation, replies) {
            let cluster = self.parts.routing.topology().map(|topology| topology.cluster_id);
            self.state.lock().synced_cluster = cluster;
        }
    }

    /// Evaluates a [`quorum`] rule against the current topology.
    pub(super) fn satisfies_quorum_rule(
        &self,
        rule: fn(&Topology, &ListCompletenessByInstance) -> bool,
        replies: &ListCompletenessByInstance,
    ) -> bool {
        self.parts.routing.topology().is_some_and(|topology| rule(&topology, replies))
    }

    /// Whether the token list contains every revocation that this member has ever stored, including
    /// those stored by its earlier instances.
    fn has_all_own_revocations(&self) -> bool {
        let identity = self.parts.store.identity();
        // A founding member did not replace anyone, so it cannot be missing earlier revocations.
        let is_new = identity.lacks_tokens && self.parts.routing.epoch() != Epoch::FIRST;
        self.has_all_revocations() || (!is_new && !identity.rebuilding)
    }

    fn own_reply(&self) -> ListCompletenessByInstance {
        ListCompletenessByInstance::from([(
            self.parts.store.identity().instance,
            self.has_all_own_revocations(),
        )])
    }

    fn other_members(&self) -> Vec<Member> {
        let Some(topology) = self.parts.routing.topology() else { return Vec::new() };
        topology.members.iter().filter(|member| member.node != self.parts.me).cloned().collect()
    }

    pub(super) async fn sync_with_all(&self) -> ListCompletenessByInstance {
        let syncs = self.other_members().into_iter().map(|member| async move {
            let is_reliable = self.sync_with(member.node, REPLY_TIMEOUT).await.ok()?;
            Some((member.instance, is_reliable))
        });
        join_all(syncs).await.into_iter().flatten().chain(self.own_reply()).collect()
    }

    /// Merges a member's token list into ours, and sends the member the entries that it lacks.
    /// Returns whether the member's list is reliable (see [`Self::has_all_own_revocations`]).
    async fn sync_with(&self, node: NodeNum, timeout: Duration) -> Result<bool, PeerError> {
        let digest = self.state.lock().list.digest();
        let request = PeerRequest::Access { digest, list: Bytes::new(), partial: false };
        let (list, is_reliable) = self.exchange_with_member(node, request, timeout).await?;
        if list.is_empty() {
            return Ok(is_reliable);
        }

        let theirs = AccessEntries::decode(&list).map_err(PeerError::Protocol)?;
        self.merge(theirs.clone());

        // Errors can be ignored, because both nodes sync and save again periodically.
        let missing = self.state.lock().list.entries().without(&theirs);
        if !missing.0.is_empty() {
            let _ = self.send(node, missing.encode().into()).await;
        }
        let _ = self.save().await;
        Ok(is_reliable)
    }

    /// Sends `entries` to all members for storage. If a member has a different version of an entry,
    /// that version is merged into our list.
    pub(super) async fn replicate(&self, entries: AccessEntries) -> Acknowledgements {
        let list = &Bytes::from(entries.encode());
        let requests = self.other_members().into_iter().map(|member| async move {
            let result = self.send(member.node, list.clone()).await;
            (member.node, member.instance, result.map_err(ReplyError::Peer))
        });
        let (local, remote) = join(self.ensure_saved(&entries), join_all(requests)).await;

        let local = match local {
            Ok(()) => Ok(self.has_all_own_revocations()),
            Err(error) => Err(ReplyError::Other(error.to_string())),
        };
        let local = (self.parts.me, self.parts.store.identity().instance, local);

        let mut informed = Acknowledgements::default();
        for (node, instance, result) in [local].into_iter().chain(remote) {
            match result {
                Ok(is_reliable) => {
                    informed.members.push(node);
                    informed.replies.insert(instance, is_reliable);
                }
                Err(reason) => {
                    informed.missing.insert(node, reason);
                }
            }
        }
        informed
    }

    /// Sends encoded entries for one member to store. Returns whether the member's list is reliable
    /// (see [`Self::has_all_own_revocations`]).
    async fn send(&self, node: NodeNum, list: Bytes) -> Result<bool, PeerError> {
        let request = PeerRequest::Access { digest: 0, list, partial: true };
        let (list, is_reliable) = self.exchange_with_member(node, request, REPLY_TIMEOUT).await?;
        self.merge(AccessEntries::decode(&list).map_err(PeerError::Protocol)?);
        Ok(is_reliable)
    }

    /// Returns the encoded entries in a member's reply, and whether its list is reliable.
    async fn exchange_with_member(
        &self,
        node: NodeNum,
        request: PeerRequest,
        timeout: Duration,
    ) -> Result<(Bytes, bool), PeerError> {
        match self.parts.call_member(node, request, timeout).await? {
            PeerReply::Access { list, unreliable } => Ok((list, !unreliable)),
            _ => Err(PeerError::Protocol("unexpected reply type".into())),
        }
    }

    /// Answers [`PeerRequest::Access`].
    ///
    /// # Errors
    /// Returns `Refused` if the request's entries could not be saved.
    pub(crate) async fn serve_sync(
        &self,
        from: Header,
        request: PeerRequest,
    ) -> Result<PeerReply, PeerError> {
        let PeerRequest::Access { digest, list, partial } = request else {
            return Err(PeerError::Protocol("unexpected request type".into()));
        };
        let theirs = AccessEntries::decode(&list).map_err(PeerError::Protocol)?;
        self.merge(theirs.clone());
        self.ensure_saved(&theirs).await.map_err(|error| PeerError::Refused(error.to_string()))?;

        // A sender that is no longer a member would count replies against an outdated membership.
        // Mark the reply as unreliable, so that it does not count toward that sender's majority.
        let is_member = self.other_members().iter().any(|member| member.instance == from.instance);
        let unreliable = !is_member || !self.has_all_own_revocations();

        let ours = &self.state.lock().list;
        let list = if partial {
            ours.entries_for(theirs.0.keys()).without(&theirs).encode()
        } else if ours.digest() == digest {
            Vec::new()
        } else {
            ours.entries().encode()
        };
        Ok(PeerReply::Access { list: list.into(), unreliable })
    }
}
