//! Lets a request that may wait for a long time give up its place among the concurrent requests.

use std::sync::Arc;

use axum::http::{Extensions, Method, Request};
use parking_lot::Mutex;

use super::shares::Share;

#[derive(Clone)]
pub(in crate::http) struct RequestPermit(Arc<Mutex<Option<Share>>>);

impl RequestPermit {
    /// Moves the permit into the request if that may be a waiting create. Otherwise, it returns the
    /// permit, which saves an allocation.
    pub(in crate::http) fn hand_over<B>(
        permit: Option<Share>,
        request: &mut Request<B>,
    ) -> Option<Share> {
        let has_wait = || request.uri().query().is_some_and(|query| query.contains("wait="));
        if request.method() != Method::PUT || !has_wait() {
            return permit;
        }

        request.extensions_mut().insert(Self(Arc::new(Mutex::new(permit))));
        None
    }

    pub(in crate::http) fn release(extensions: &Extensions) {
        if let Some(permit) = extensions.get::<Self>() {
            permit.0.lock().take();
        }
    }
}
