//! Implements `coracle version`, `coracle completion` and `coracle man` from the parser's
//! definition.

use std::path::Path;

use clap::Command;
use clap_complete::Shell;
use coracle_cli_base::args::command;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use serde::Serialize;

#[derive(Serialize)]
struct VersionView {
    version: &'static str,
}

/// Prints the same text as `--version`.
pub fn version(output: &Output) -> Result<(), Failure> {
    let view = VersionView { version: env!("CARGO_PKG_VERSION") };
    output.item("Version", &view, || command().render_version().trim_end().to_owned())
}

/// Prints a completion script.
pub fn completion(shell: Shell, output: &Output) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "coracle", &mut script);
    output.data(&script)
}

/// Prints the main man page, or writes all pages to `dir`.
pub fn man(dir: Option<&Path>, output: &Output) -> Result<(), Failure> {
    let mut manual = command().disable_help_subcommand(true);
    manual.build();
    let manual = with_synopses(manual);
    if let Some(dir) = dir {
        let written =
            std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(manual, dir));
        written.map_err(|error| Failure::io("write the man pages to", dir, &error))?;
        return output.line(&format!("pages written: man {}/coracle.1", dir.display()));
    }
    let mut page = Vec::new();
    clap_mangen::Man::new(manual)
        .render(&mut page)
        .map_err(|error| Failure::failed(format!("cannot render the man page: {error}")))?;
    output.data(&page)
}

/// Gives each page the usage line of `--help`. The generator's own omits the options' values.
fn with_synopses(mut command: Command) -> Command {
    let usage = command.render_usage().to_string();
    let synopsis = usage.trim_start_matches("Usage:").to_owned();
    command.override_usage(synopsis).mut_subcommands(with_synopses)
}
