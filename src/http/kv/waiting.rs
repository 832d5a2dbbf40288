//! A create with `wait`, which stands in its key's line until it is its turn.
//!
//! The request holds permits only while it is written. In between, it counts as a long poll.

use std::time::Duration;

use a3_node::kv::request::{ConditionalPut, Failure, FailureKind, Receipt, Write};
use a3_types::limits::SMALL_VALUE_BYTES_MAX;
use a3_types::{Condition, EntityTags, Hlc, Level, Place};
use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::response::Response;
use tokio::time::{Instant, sleep_until};

use super::admission::{Permit, admit};
use super::recording::RecordedOperation;
use super::timeout::Scope;
use super::watch::WatchPermit;
use crate::http::ApiState;
use crate::http::problem::{Code, Problem};
use crate::http::request::deadline::client_deadline;
use crate::http::request::permit::RequestPermit;
use crate::http::request::sender::TokenHolder;
use crate::http::request::shares::Requester;
use crate::http::server::access::WaitedResponse;

/// Keeps a create from spinning if its proposer has no line yet, as during an upgrade.
const PAUSE_AFTER_REJECTION: Duration = Duration::from_millis(50);

/// The parameters `wait` and `ticket`.
#[derive(Clone, Copy)]
pub(super) struct Waiting {
    until: Instant,
    ticket: Option<Hlc>,
}

impl Waiting {
    /// Returns `None` for a write that does not wait.
    pub(super) fn from_parameters(
        wait: Option<Duration>,
        ticket: Option<Hlc>,
        condition: &Condition,
        value_bytes: usize,
    ) -> Result<Option<Self>, Problem> {
        let Some(wait) = wait else {
            let problem = Problem::new(Code::BadRequest, "`ticket` needs `wait`");
            return ticket.map_or(Ok(None), |_| Err(problem));
        };

        if *condition
            != (Condition { if_none_match: Some(EntityTags::Any), ..Condition::default() })
        {
            let detail = "a PUT can wait only for its key to be absent, so `wait` needs the header \
                          If-None-Match: * and no other condition";
            return Err(Problem::new(Code::BadRequest, detail));
        }
        if value_bytes > SMALL_VALUE_BYTES_MAX {
            let detail =
                format!("a PUT with `wait` can store at most {SMALL_VALUE_BYTES_MAX} bytes");
            return Err(Problem::new(Code::ValueTooLarge, detail));
        }
        Ok(Some(Self { until: Instant::now() + wait, ticket }))
    }

    pub(super) fn line_up<'a>(
        self,
        api: &'a ApiState,
        parts: &'a Parts,
        mut put: ConditionalPut,
        timeout: Option<Duration>,
    ) -> Result<WaitingCreate<'a>, Problem> {
        // A turn after the client's deadline would be of no use.
        let until = client_deadline(&api.node, &parts.headers, self.until)?;
        let until = until.unwrap_or(self.until);

        let place = api.node.place_in_line(self.ticket, put.idempotency);
        put.condition.place = Some(place);
        Ok(WaitingCreate { api, parts, put, place, until, timeout, long_poll: None })
    }
}

pub(super) struct WaitingCreate<'a> {
    api: &'a ApiState,
    parts: &'a Parts,
    put: ConditionalPut,
    pub(super) place: Place,
    until: Instant,
    /// The request's own timeout, which applies to each attempt.
    timeout: Option<Duration>,
    long_poll: Option<WatchPermit>,
}

impl WaitingCreate<'_> {
    /// Sends the create until it has had its turn, or the wait is over.
    pub(super) async fn run(mut self, permit: Permit) -> Result<Result<Receipt, Failure>, Problem> {
        let recording = RecordedOperation::begin_write(self.api, &self.write());
        let outcome = self.attempt_in_turn(permit).await;
        match &outcome {
            Ok(result) => recording.end_write(result.as_ref()),
            Err(problem) => recording.end_with_rejection(problem.code()),
        }
        outcome
    }

    async fn attempt_in_turn(
        &mut self,
        mut permit: Permit,
    ) -> Result<Result<Receipt, Failure>, Problem> {
        let node = &self.api.node;
        loop {
            let result = permit.run(node.write(self.write())).await;
            let tries_again = match result.as_ref().map_err(|failure| failure.kind) {
                Err(FailureKind::NoTurn { proposer }) => {
                    self.become_long_poll()?;
                    node.wait_for_turn(&self.put.key, self.place, proposer, self.until).await
                }
                // A write that does not wait was faster. An idempotency key makes that result final.
                Err(FailureKind::ConditionFailed) if self.put.idempotency.is_none() => {
                    self.become_long_poll()?;
                    sleep_until(self.until.min(Instant::now() + PAUSE_AFTER_REJECTION)).await;
                    Instant::now() < self.until
                }
                _ => false,
            };
            if !tries_again {
                return Ok(result);
            }
            permit = self.admit_again().await?;
        }
    }

    fn become_long_poll(&mut self) -> Result<(), Problem> {
        if self.long_poll.is_some() {
            return Ok(());
        }

        let client = Requester::from_extensions(&self.parts.extensions);
        let share = self.api.long_poll_limit.try_take(&client, 1).ok_or_else(|| {
            Problem::new(Code::Overloaded, "too many long polls and waiting creates are open")
        })?;
        self.long_poll = Some(WatchPermit::new("long_poll", share));
        RequestPermit::release(&self.parts.extensions);
        Ok(())
    }

    async fn admit_again(&mut self) -> Result<Permit, Problem> {
        if let Some(holder) = TokenHolder::from_extensions(&self.parts.extensions) {
            let validity = self.api.node.access().check(&holder.0);
            validity.map_err(|reason| holder.rejection_problem(reason))?;
        }

        let client = Requester::from_extensions(&self.parts.extensions);
        let bytes = self.put.edit.size();
        let scope = Scope::Write { key: &self.put.key, level: Level::Linearizable, bytes };

        let mut permit = admit(self.api, &client, scope, self.timeout).await?;
        permit.deadline.client_leaves_at =
            client_deadline(&self.api.node, &self.parts.headers, permit.deadline.end())?;
        self.put.deadline = permit.deadline;
        Ok(permit)
    }

    fn write(&self) -> Write {
        Write::Conditional(self.put.clone())
    }
}

/// Gives a client whose create has failed the ticket with which it can keep its place.
pub(super) fn finish_response(mut response: Response, place: Place) -> Response {
    response.extensions_mut().insert(WaitedResponse);
    if !response.status().is_success()
        && let Ok(ticket) = HeaderValue::try_from(format!("{:016x}", place.ticket.0))
    {
        response.headers_mut().insert("a3-ticket", ticket);
    }
    response
}
