//! Describes the messages between nodes, and the changes on their disks.

use a3_types::{NodeNum, Version};

use super::{Narrator, names};
use crate::observation::{MessageLoss, Observation, Reaction, RecordExcerpt, Subject, SubjectId};
use crate::{Cause, EventKind, MessageKind, TimelineEvent};

#[derive(Clone, Copy)]
struct SentMessage<'a> {
    from: NodeNum,
    to: NodeNum,
    kind: MessageKind,
    subject: Subject<'a>,
    is_confirmation: bool,
}

impl SentMessage<'_> {
    fn describe_proposal(&self) -> String {
        self.subject.proposed.as_ref().map_or("no value".into(), names::describe_content)
    }
}

impl<'a> Narrator<'a> {
    fn sent_message_at(&self, index: usize) -> Option<SentMessage<'a>> {
        let Observation::Sent { to, kind, subject } = self.observations[index].observation else {
            return None;
        };
        if self.inspections.contains(&index) {
            return None;
        }

        let is_confirmation = self.confirmations.contains(&index);
        let kind = if is_confirmation { MessageKind::Write } else { kind };
        Some(SentMessage {
            from: self.observations[index].node,
            to,
            kind,
            subject,
            is_confirmation,
        })
    }

    /// Returns the message that led to the observation at `index`.
    fn origin_message(&self, index: usize) -> Option<SentMessage<'a>> {
        self.sent_message_at(*self.links.origin.get(&index)?)
    }

    /// Returns a message's label in the diagram, and a phrase that refers to it in a sentence.
    fn label_and_phrase(&self, message: SentMessage<'_>) -> (String, String) {
        match message.subject.id {
            SubjectId::Read => (String::new(), "a read".into()),
            SubjectId::Write(version) => {
                let (label, purpose) = match message.kind {
                    MessageKind::Handoff => ("", "its hint with "),
                    MessageKind::ReadRepair => ("", "a read repair with "),
                    MessageKind::AntiEntropy => ("", "an anti-entropy repair with "),
                    _ if version.is_expiry() => ("", "the expiry as "),
                    _ if message.is_confirmation => ("", "a confirmation of "),
                    _ if version.rmw > 0 => ("commit", "the commit of "),
                    _ => ("", ""),
                };
                (label.into(), format!("{purpose}{}", self.names.describe_record(version)))
            }
            SubjectId::Hint(target, version) => (
                String::new(),
                format!("{}, as a hint for {target},", self.names.describe_record(version)),
            ),
            SubjectId::Prepare(ballot) => {
                let ballot = self.names.ballot_rank(ballot);
                (format!("prepare {ballot}"), format!("prepare (ballot {ballot})"))
            }
            SubjectId::Accept(ballot) => {
                let ballot = self.names.ballot_rank(ballot);
                let value = message.describe_proposal();
                (format!("accept {ballot}"), format!("accept (ballot {ballot}, {value})"))
            }
            SubjectId::Forward(_) => ("forward".into(), "the conditional write".into()),
            SubjectId::Verdict(_) => (String::new(), "the proposer's verdict".into()),
        }
    }

    fn message_event(
        &self,
        message: SentMessage<'_>,
        kind: EventKind,
        text: String,
    ) -> TimelineEvent {
        let mut base = self.names.event_for_version(match message.subject.id {
            SubjectId::Write(version) | SubjectId::Hint(_, version) => Some(version),
            _ => None,
        });
        if let Some(proposed) = message.subject.proposed {
            base.value = proposed.value.map(names::format_value);
            base.short_value = self.short_value(proposed);
        }

        let peer = if kind == EventKind::Received { message.from } else { message.to };
        TimelineEvent {
            kind,
            text,
            peer: Some(peer.to_string()),
            message: Some(message.kind),
            ..base
        }
    }

    fn short_value(&self, record: RecordExcerpt<'_>) -> Option<String> {
        Some(self.names.values.name(record.value?, Some(record.version)))
    }

    pub(super) fn sent_event(&self, index: usize) -> Option<TimelineEvent> {
        let message @ SentMessage { from, to, .. } = self.sent_message_at(index)?;
        if from == to
            || self.links.message_outcome(self.observations, index)
                == Some(Err(MessageLoss::NotSent))
        {
            return None;
        }

        let (label, name) = self.label_and_phrase(message);
        let text = format!("{from} sends {name} to {to}");
        let (label, text) = if self.repeated_reads.contains(&index) {
            ("again".to_owned(), format!("{text} again, because a hint may have moved there"))
        } else {
            (label, text)
        };
        Some(TimelineEvent { label, ..self.message_event(message, EventKind::Sent, text) })
    }

    pub(super) fn received_event(
        &self,
        index: usize,
        reply: Reaction<'_>,
    ) -> Option<TimelineEvent> {
        let message = self.origin_message(index)?;
        let (label, action) = self.describe_reaction(message, reply);

        let event =
            self.message_event(message, EventKind::Received, format!("{} {action}", message.to));
        Some(TimelineEvent { label, failed: is_rejection(reply), ..event })
    }

    /// Returns a label for the diagram, and a verb phrase for what the receiver did.
    fn describe_reaction(&self, message: SentMessage<'_>, reply: Reaction<'_>) -> (String, String) {
        let names = &self.names;
        let from = message.from;
        let unlabeled = |action| (String::new(), action);

        match (reply, message.subject.id) {
            (Reaction::Found(None), _) => unlabeled("finds no record".to_owned()),
            (Reaction::Found(Some(version)), _) => {
                unlabeled(format!("finds {}", names.describe_record(version)))
            }
            (Reaction::Kept(kept), SubjectId::Write(version)) if kept != version => {
                let older = names.describe_record(version);
                let action =
                    format!("ignores {older}, because it has {}", names.describe_record(kept));
                (format!("ignores v{}", names.version_rank(version)), action)
            }
            (Reaction::Kept(kept), _) => {
                // Without a label, a hint would seem to be part of the repair that overtook it.
                let label = if message.kind == MessageKind::Handoff { "late hint" } else { "" };
                (label.to_owned(), format!("already has {}", names.describe_record(kept)))
            }
            (
                Reaction::Preempted(promised),
                SubjectId::Prepare(ballot) | SubjectId::Accept(ballot),
            ) => {
                let ballot = names.ballot_rank(ballot);
                let promised = names.ballot_rank(promised);
                let action =
                    format!("rejects ballot {ballot}, because it promised ballot {promised}");
                (format!("×{ballot}"), action)
            }
            (Reaction::Refused(reason), _) => {
                ("rejects".to_owned(), format!("rejects the message from {from}: {reason}"))
            }
            (_, SubjectId::Prepare(ballot)) => {
                let ballot = names.ballot_rank(ballot);
                (format!("P{ballot}"), format!("promises ballot {ballot}"))
            }
            (_, SubjectId::Accept(ballot)) => {
                let ballot = names.ballot_rank(ballot);
                let value = message.describe_proposal();
                (format!("A{ballot}"), format!("accepts ballot {ballot} with {value}"))
            }
            (_, SubjectId::Hint(target, _)) => {
                unlabeled(format!("already has a hint for {target}"))
            }
            _ => unlabeled(format!("receives {} from {from}", self.label_and_phrase(message).1)),
        }
    }

    pub(super) fn reply_event(
        &self,
        index: usize,
        result: Result<Reaction<'_>, MessageLoss>,
    ) -> Option<TimelineEvent> {
        let message @ SentMessage { from, to, kind, .. } = self.origin_message(index)?;
        let text = match result {
            Err(MessageLoss::NotSent) => {
                format!("{from} cannot send {} to {to}", self.label_and_phrase(message).1)
            }
            Err(MessageLoss::NoReply) => format!("{from} gets no reply from {to}"),
            Ok(Reaction::Found(None)) => format!("{from} learns that {to} has no record"),
            Ok(Reaction::Found(Some(version)) | Reaction::Kept(version)) => {
                format!("{from} learns that {to} has {}", self.names.describe_record(version))
            }
            Ok(Reaction::Done) if kind == MessageKind::Prepare => {
                format!("{from} gets a promise from {to}")
            }
            Ok(Reaction::Done) => format!("{from} gets an acknowledgment from {to}"),
            Ok(Reaction::Preempted(_) | Reaction::Refused(_)) => {
                format!("{from} gets a rejection from {to}")
            }
        };

        let arrival = self.links.arrival.get(&self.links.origin[&index]).copied();
        let kind = if result.is_ok() { EventKind::Reply } else { EventKind::Lost };
        Some(TimelineEvent {
            // A slow message can arrive after its sender has given up.
            follows: arrival.filter(|arrival| *arrival < index),
            failed: result.is_ok_and(is_rejection),
            ..self.message_event(message, kind, text)
        })
    }

    pub(super) fn stored_event(
        &self,
        index: usize,
        copy: Option<RecordExcerpt<'_>>,
        cause: Cause,
    ) -> TimelineEvent {
        let node = self.observations[index].node;
        let version = copy.map(|copy| copy.version);

        // The storage layer does not know which kind of message caused a change.
        let message = self.origin_message(index);
        let cause = message.map_or(cause, |message| match message.kind {
            MessageKind::Handoff => Cause::Hint,
            MessageKind::ReadRepair => Cause::ReadRepair,
            MessageKind::AntiEntropy => Cause::AntiEntropy,
            _ if version.is_some_and(|version| version.is_expiry()) => Cause::Expiry,
            _ => Cause::Write,
        });
        let mut peer = message.map(|message| message.from).filter(|from| *from != node);
        if cause == Cause::AntiEntropy {
            peer = peer.or_else(|| self.fetched_from(index, version?));
        }

        let (label, reason) = describe_cause(cause, node, peer);
        let text = match copy {
            Some(copy) => {
                format!("{node} stores {}{reason}", self.names.describe_copy(&copy))
            }
            None => format!("{node} removes its record{reason}"),
        };
        TimelineEvent {
            kind: EventKind::Stored,
            text,
            label: label.to_owned(),
            peer: peer.map(|peer| peer.to_string()),
            cause: Some(cause),
            value: copy.and_then(|copy| copy.value).map(names::format_value),
            short_value: copy.and_then(|copy| self.short_value(copy)),
            ..self.names.event_for_version(version)
        }
    }

    /// Returns the peer from which anti-entropy fetched `stored_version`, by searching backward
    /// from the observation at `index`.
    fn fetched_from(&self, index: usize, stored_version: Version) -> Option<NodeNum> {
        let mut earlier = self.observations[..index]
            .iter()
            .rev()
            .filter(|entry| entry.node == self.observations[index].node);
        earlier.find_map(|entry| match entry.observation {
            Observation::Fetched { from, version } if version == stored_version => Some(from),
            _ => None,
        })
    }

    pub(super) fn hint_event(
        &self,
        node: NodeNum,
        target: NodeNum,
        copy: Option<RecordExcerpt<'_>>,
        cause: Cause,
    ) -> TimelineEvent {
        let version = copy.map(|copy| copy.version);
        let text = match copy {
            Some(copy) => {
                format!("{node} keeps {} as a hint for {target}", self.names.describe_copy(&copy))
            }
            None if cause == Cause::Expiry => {
                format!("{node} drops its hint for {target}, which is too old")
            }
            None => format!("{node} deletes its hint for {target}"),
        };

        TimelineEvent {
            kind: if copy.is_some() { EventKind::Hinted } else { EventKind::HintRemoved },
            text,
            peer: Some(target.to_string()),
            value: copy.and_then(|copy| copy.value).map(names::format_value),
            short_value: copy.and_then(|copy| self.short_value(copy)),
            ..self.names.event_for_version(version)
        }
    }
}

/// Returns a label for the diagram, and a clause that explains why `node`'s record changed.
fn describe_cause(cause: Cause, node: NodeNum, peer: Option<NodeNum>) -> (&'static str, String) {
    let source = peer.map(|peer| format!(" from {peer}")).unwrap_or_default();
    match cause {
        Cause::Write | Cause::Unknown => ("", String::new()),
        Cause::Hint => {
            ("hinted handoff", format!(", from the hint that {} kept", peer.unwrap_or(node)))
        }
        Cause::ReadRepair => ("read repair", format!(", by read repair{source}")),
        Cause::AntiEntropy => ("anti-entropy", format!(", by anti-entropy{source}")),
        Cause::Expiry => ("expired", ", because the value has expired".to_owned()),
        Cause::Transfer => ("slot transfer", ", by a transfer of its slot".to_owned()),
        Cause::Purge => ("purged", ", in a purge".to_owned()),
        Cause::Drop => ("slot dropped", ", together with the rest of its slot".to_owned()),
    }
}

fn is_rejection(reply: Reaction<'_>) -> bool {
    matches!(reply, Reaction::Preempted(_) | Reaction::Refused(_))
}
