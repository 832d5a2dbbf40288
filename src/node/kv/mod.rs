//! Reads and writes of keys, from the client's request to the replicas.

pub mod batch;
pub mod conditional;
pub mod coordinator;
pub(crate) mod crowding;
mod epoch_wait;
pub mod import;
pub mod replica;
pub mod request;
mod tools;
