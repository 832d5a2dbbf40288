//! The kind of request that failed, which decides what advice its client gets.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum FailedOperation {
    Read,
    Write,
    Import,
}
