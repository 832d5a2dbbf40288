//! Prints a test's latest responses and screens if it fails, whichever assertion is the cause.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic;
use std::sync::Once;

const ENTRIES_MAX: usize = 4;
const ENTRY_BYTES_MAX: usize = 8_000;

thread_local!(static ENTRIES: RefCell<VecDeque<String>> = const { RefCell::new(VecDeque::new()) });

/// Adds a response or a command's output to the current test's transcript.
pub(crate) fn record(heading: &str, content: &[u8]) {
    static PANIC_HOOK: Once = Once::new();
    PANIC_HOOK.call_once(print_on_panic);

    let text = String::from_utf8_lossy(&content[..content.len().min(ENTRY_BYTES_MAX)]);
    ENTRIES.with_borrow_mut(|entries| {
        if entries.len() == ENTRIES_MAX {
            entries.pop_front();
        }
        entries.push_back(format!("--- {heading}\n{text}"));
    });
}

fn print_on_panic() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        for entry in ENTRIES.take() {
            eprintln!("{entry}");
        }
        default_hook(panic);
    }));
}
