//! `/dev`: lets the console talk to the `a3 dev` process that started this node. The path does not
//! exist on other nodes, and is not part of the documented API.
//!
//! Invariants:
//! - Only clients on this machine may use it, and only through `localhost` or a loopback address.
//! - Pages from other origins may not use it, even if CORS_ORIGINS lists them.
//! - In a secured cluster, it requires an administrator's token.

use std::sync::Arc;

use a3_node::kv::request::Outcome;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router, routing};
use serde_json::Value;

use super::options::{DevPanel, DevPanelError};
use super::problem::{Code, Problem};
use super::request::query::NoParameters;
use super::server::hosts::is_on_loopback;
use super::server::sites::is_allowed;
use super::{Api, ApiState};

const BODY_BYTES_MAX: usize = 8 << 10;

pub(super) fn routes() -> Router<Arc<ApiState>> {
    Router::new().route("/dev", routing::get(state).post(forward_to_panel))
}

async fn state(State(api): Api, _: NoParameters, request: Request) -> Result<Response, Problem> {
    Ok(Json(authorized_panel(&api, &request)?.state()).into_response())
}

async fn forward_to_panel(
    State(api): Api,
    _: NoParameters,
    request: Request,
) -> Result<Json<Value>, Problem> {
    let panel = authorized_panel(&api, &request)?;
    let body = api.body_budget.read(request.into_body()).await?;
    if body.bytes.len() > BODY_BYTES_MAX {
        let detail = format!("a request to a3 dev can be at most {BODY_BYTES_MAX} bytes long");
        return Err(Problem::new(Code::BodyTooLarge, detail));
    }

    panel.forward_request(body.bytes.clone()).await.map(Json).map_err(|error| match error {
        DevPanelError::Refused(reason) => Problem::new(Code::BadRequest, reason),
        DevPanelError::NoReply(reason) => {
            Problem::new(Code::NotReady, reason).with_outcome(Outcome::Unknown)
        }
    })
}

/// Returns the connection to `a3 dev`, provided that this request is allowed to use `/dev`.
fn authorized_panel(api: &ApiState, request: &Request) -> Result<Arc<dyn DevPanel>, Problem> {
    if !is_on_loopback(request) {
        let detail = "/dev works only on the machine that runs a3 dev; use localhost or 127.0.0.1";
        return Err(Problem::new(Code::UnknownHost, detail));
    }
    if !is_allowed(request, &[]) {
        return Err(Problem::new(Code::CrossSite, "only pages served by this node may use /dev"));
    }

    api.dev_panel.clone().ok_or_else(|| Problem::from_code(Code::NoSuchPage))
}
