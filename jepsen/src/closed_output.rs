//! Ends the harness quietly when the reader of its output has gone, as after `| head`.
//!
//! `println!` then panics. Restoring SIGPIPE instead would also kill the harness whenever it writes
//! to a process that a fault has ended.

use std::panic::{self, PanicHookInfo};

/// Makes every later panic call [`exit_if_cause`] first.
pub fn watch() {
    let usual = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        exit_if_cause(panic);
        usual(panic);
    }));
}

/// Exits without a verdict if a closed output has caused the panic. Servers exit with the harness.
pub fn exit_if_cause(panic: &PanicHookInfo<'_>) {
    let message = panic.payload().downcast_ref::<String>().map_or("", String::as_str);
    if message.starts_with("failed printing to") && message.contains("Broken pipe") {
        std::process::exit(2);
    }
}
