//! Opens a link in the user's browser, if this session has one.

use std::ffi::OsString;
use std::process::Stdio;

use tokio::process::Command;

/// Returns the program that opens links. Without a display, `xdg-open` would start a text browser.
pub(crate) fn program() -> Option<OsString> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).map(|_| "xdg-open".into())
}

/// Runs the program. A failure needs no message, because the link is printed anyway.
pub(crate) async fn open(program: OsString, link: String) {
    let mut command = Command::new(program);
    command.arg(link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Ctrl-C must not end the browser, which also has no use for the caller's token.
    command.process_group(0).env_remove("CORACLE_TOKEN");
    let _ = command.status().await;
}
