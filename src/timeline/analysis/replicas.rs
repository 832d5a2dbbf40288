//! The sentences about the messages between nodes, and about their disks.

use a3_types::{NodeNum, Version};

use super::{Narrator, names};
use crate::observation::{Loss, Observation, Reaction, RecordExcerpt, Subject, SubjectId};
use crate::{Cause, EventKind, MessageKind, TimelineEvent};

#[derive(Clone, Copy)]
struct SentMessage<'a> {
    from: NodeNum,
    to: NodeNum,
    kind: MessageKind,
    subject: Subject<'a>,
}

impl<'a> Narrator<'a> {
    fn message(&self, index: usize) -> Option<SentMessage<'a>> {
        let Observation::Sent { to, kind, subject } = self.all[index].what else { return None };
        Some(SentMessage { from: self.all[index].node, to, kind, subject })
    }

    fn message_behind(&self, index: usize) -> Option<SentMessage<'a>> {
        self.message(*self.links.origin.get(&index)?)
    }

    /// Returns the label of a message, and its name in a sentence.
    fn name(&self, message: SentMessage<'_>) -> (String, String) {
        match message.subject.id {
            SubjectId::Read => (String::new(), "a read".into()),
            SubjectId::Write(version) => {
                let is_conditional = version.rmw > 0 && !version.is_expiry();
                let (label, purpose) = match message.kind {
                    MessageKind::Handoff => ("", "its hint with "),
                    MessageKind::ReadRepair => ("", "a read repair with "),
                    MessageKind::AntiEntropy => ("", "an anti-entropy repair with "),
                    _ if is_conditional => ("commit", "the commit of "),
                    _ => ("", ""),
                };
                (label.into(), format!("{purpose}{}", self.names.record(version)))
            }
            SubjectId::Hint(target, version) => {
                (String::new(), format!("{}, as a hint for {target},", self.names.record(version)))
            }
            SubjectId::Prepare(ballot) => {
                let ballot = self.names.ballot(ballot);
                (format!("prepare {ballot}"), format!("prepare (ballot {ballot})"))
            }
            SubjectId::Accept(ballot) => {
                let ballot = self.names.ballot(ballot);
                let value =
                    message.subject.proposed.as_ref().map_or("no value".into(), names::content);
                (format!("accept {ballot}"), format!("accept (ballot {ballot}, {value})"))
            }
            SubjectId::Forward(_) => ("forward".into(), "the conditional write".into()),
            SubjectId::Verdict(_) => (String::new(), "the proposer's verdict".into()),
        }
    }

    fn event_of(&self, message: SentMessage<'_>, kind: EventKind, text: String) -> TimelineEvent {
        let mut about = self.names.event_about(match message.subject.id {
            SubjectId::Write(version) | SubjectId::Hint(_, version) => Some(version),
            _ => None,
        });
        if let Some(proposed) = message.subject.proposed {
            about.value = proposed.value.map(names::value);
        }
        let peer = if kind == EventKind::Received { message.from } else { message.to };
        TimelineEvent {
            kind,
            text,
            peer: Some(peer.to_string()),
            message: Some(message.kind),
            ..about
        }
    }

    pub(super) fn sent(&self, index: usize) -> Option<TimelineEvent> {
        let message @ SentMessage { from, to, .. } = self.message(index)?;
        if from == to || self.links.result(self.all, index) == Some(Err(Loss::NotSent)) {
            return None;
        }
        let (label, name) = self.name(message);
        let text = format!("{from} sends {name} to {to}");
        Some(TimelineEvent { label, ..self.event_of(message, EventKind::Sent, text) })
    }

    pub(super) fn received(&self, index: usize, reply: Reaction<'_>) -> Option<TimelineEvent> {
        let message = self.message_behind(index)?;
        let number = |ballot| self.names.ballot(ballot);
        let (label, action) = match (reply, message.subject.id) {
            (Reaction::Has(None), _) => (String::new(), "finds no record".to_owned()),
            (Reaction::Has(Some(version)), _) => {
                (String::new(), format!("finds {}", self.names.record(version)))
            }
            (Reaction::Kept(kept), SubjectId::Write(version)) if kept != version => (
                format!("ignores v{}", self.names.rank(version)),
                format!(
                    "ignores {}, because it has {}",
                    self.names.record(version),
                    self.names.record(kept)
                ),
            ),
            (Reaction::Kept(kept), _) => {
                (String::new(), format!("already has {}", self.names.record(kept)))
            }
            (
                Reaction::Preempted(promised),
                SubjectId::Prepare(ballot) | SubjectId::Accept(ballot),
            ) => (
                format!("×{}", number(ballot)),
                format!(
                    "rejects ballot {}, because it promised ballot {}",
                    number(ballot),
                    number(promised)
                ),
            ),
            (Reaction::Refused(why), _) => {
                ("rejects".to_owned(), format!("rejects the message from {}: {why}", message.from))
            }
            (_, SubjectId::Prepare(ballot)) => {
                (format!("P{}", number(ballot)), format!("promises ballot {}", number(ballot)))
            }
            (_, SubjectId::Accept(ballot)) => {
                (format!("A{}", number(ballot)), format!("accepts ballot {}", number(ballot)))
            }
            (_, SubjectId::Hint(target, _)) => {
                (String::new(), format!("already has a hint for {target}"))
            }
            _ => {
                (String::new(), format!("receives {} from {}", self.name(message).1, message.from))
            }
        };
        let event = self.event_of(message, EventKind::Received, format!("{} {action}", message.to));
        Some(TimelineEvent { label, failed: is_rejection(reply), ..event })
    }

    pub(super) fn answered(
        &self,
        index: usize,
        result: Result<Reaction<'_>, Loss>,
    ) -> Option<TimelineEvent> {
        let message @ SentMessage { from, to, kind, .. } = self.message_behind(index)?;
        let text = match result {
            Err(Loss::NotSent) => format!("{from} cannot send {} to {to}", self.name(message).1),
            Err(Loss::NoReply) => format!("{from} gets no reply from {to}"),
            Ok(Reaction::Has(None)) => format!("{from} learns that {to} has no record"),
            Ok(Reaction::Has(Some(version)) | Reaction::Kept(version)) => {
                format!("{from} learns that {to} has {}", self.names.record(version))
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
            ..self.event_of(message, kind, text)
        })
    }

    pub(super) fn stored(
        &self,
        index: usize,
        copy: Option<RecordExcerpt<'_>>,
        cause: Cause,
    ) -> TimelineEvent {
        let node = self.all[index].node;
        let version = copy.map(|copy| copy.version);
        let message = self.message_behind(index);
        let cause = message.map_or(cause, |message| match message.kind {
            MessageKind::Handoff => Cause::Hint,
            MessageKind::ReadRepair => Cause::ReadRepair,
            MessageKind::AntiEntropy => Cause::AntiEntropy,
            _ => Cause::Write,
        });
        let mut peer = message.map(|message| message.from).filter(|from| *from != node);
        if cause == Cause::AntiEntropy {
            peer = peer.or_else(|| self.fetched_from(index, version?));
        }
        let source = peer.map(|peer| format!(" from {peer}")).unwrap_or_default();
        let (label, reason) = match cause {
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
        };
        let text = match version {
            Some(version) => format!("{node} stores {}{reason}", self.names.record(version)),
            None => format!("{node} removes its record{reason}"),
        };
        TimelineEvent {
            kind: EventKind::Stored,
            text,
            label: label.to_owned(),
            peer: peer.map(|peer| peer.to_string()),
            cause: Some(cause),
            value: copy.and_then(|copy| copy.value).map(names::value),
            ..self.names.event_about(version)
        }
    }

    /// Returns the peer from which a node pulled the version that it stores at `index`.
    fn fetched_from(&self, index: usize, stored: Version) -> Option<NodeNum> {
        let mut earlier =
            self.all[..index].iter().rev().filter(|one| one.node == self.all[index].node);
        earlier.find_map(|one| match one.what {
            Observation::Fetched { from, version } if version == stored => Some(from),
            _ => None,
        })
    }

    pub(super) fn hint(
        &self,
        node: NodeNum,
        target: NodeNum,
        copy: Option<RecordExcerpt<'_>>,
        cause: Cause,
    ) -> TimelineEvent {
        let version = copy.map(|copy| copy.version);
        let text = match version {
            Some(version) => {
                format!("{node} keeps {} as a hint for {target}", self.names.record(version))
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
            ..self.names.event_about(version)
        }
    }
}

fn is_rejection(reply: Reaction<'_>) -> bool {
    matches!(reply, Reaction::Preempted(_) | Reaction::Refused(_))
}
