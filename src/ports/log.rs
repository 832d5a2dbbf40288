//! Wrappers around the `tracing` macros for the library crates.
//!
//! They log with a target such as `a3::node::clock` instead of `a3_node::clock`. Users filter by
//! target with `LOG_FILTER`, so targets must not depend on how the code is split into crates.

/// Converts a module path such as `a3_node::clock` to its log target. `N` must be the path's length
/// plus one.
#[doc(hidden)]
pub const fn target_of<const N: usize>(module: &str) -> [u8; N] {
    let mut target = [b':'; N];
    let (name, rest) = module.as_bytes().split_at("a3".len());
    let (head, tail) = target.split_at_mut("a3::".len());
    head.split_at_mut(name.len()).0.copy_from_slice(name);
    tail.copy_from_slice(rest.split_at("_".len()).1);
    target
}

#[doc(hidden)]
#[macro_export]
macro_rules! log_target {
    () => {{
        const BYTES: [u8; module_path!().len() + 1] = $crate::log::target_of(module_path!());
        const TARGET: &str = match str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => module_path!(),
        };
        TARGET
    }};
}

/// Like [`tracing::debug`].
#[macro_export]
macro_rules! log_debug {
    ($($line:tt)+) => { ::tracing::debug!(target: $crate::log_target!(), $($line)+) };
}

/// Like [`tracing::info`].
#[macro_export]
macro_rules! log_info {
    ($($line:tt)+) => { ::tracing::info!(target: $crate::log_target!(), $($line)+) };
}

/// Like [`tracing::warn`].
#[macro_export]
macro_rules! log_warn {
    ($($line:tt)+) => { ::tracing::warn!(target: $crate::log_target!(), $($line)+) };
}

/// Like [`tracing::error`].
#[macro_export]
macro_rules! log_error {
    ($($line:tt)+) => { ::tracing::error!(target: $crate::log_target!(), $($line)+) };
}

pub use {log_debug as debug, log_error as error, log_info as info, log_warn as warn};

#[test]
fn target_names_the_crate_as_a_module_of_the_program() {
    assert_eq!(log_target!(), "a3::ports::log");
}
