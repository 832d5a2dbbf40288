//! Hidden aliases that keep code written against earlier releases compiling.
//!
//! Aliases of types, free functions and constants stay in the modules that export them.

use a3_types::{Key, Version};

use crate::recording::{ClientRequest, ClientResponse, Excerpt, Moment, Recorder};

#[doc(hidden)]
impl Recorder {
    pub fn request(&self, key: &Key, request: ClientRequest<'_>) -> Moment {
        self.record_request(key, request)
    }

    pub fn response(&self, key: &Key, request: Moment, response: ClientResponse<'_>) {
        self.record_response(key, request, response)
    }

    pub fn response_dropped(&self, key: &Key, version: Version) {
        self.record_dropped_response(key, version)
    }
}

#[doc(hidden)]
impl<'a> Excerpt<'a> {
    pub fn of(value: &'a [u8]) -> Self {
        Self::from_value(value)
    }
}
