//! The entry point: runs the command line.

use std::process::ExitCode;

/// mimalloc returns freed memory to the operating system, and stays fast when several threads
/// allocate and free many small objects.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    a3::cli::run()
}
