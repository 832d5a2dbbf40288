//! Reads and writes of keys, from the client's request to the replicas.

pub(crate) mod backpressure;
pub mod batch;
pub(crate) mod conditional;
pub mod coordinator;
mod distance;
mod epoch_wait;
pub mod import;
pub(crate) mod replica;
pub mod request;
mod tools;
mod wave;
pub mod window;
