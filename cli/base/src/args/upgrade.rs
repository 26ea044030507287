//! Defines the arguments of `coracle upgrade`.

use clap::Subcommand;

/// The `upgrade` subcommands.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum Upgrade {
    /// Show the active version, and which versions each node knows
    #[command(after_help = "Examples:\n  \
        coracle upgrade status\n  \
        coracle upgrade status -o json | jq .canFinalize\n\nThe cluster writes only formats up to \
        its active version. KNOWS is the newest version of a\nnode's program, and MARKED the one \
        that a program must know to start on its data directory.")]
    Status,
    /// Activate the new release's formats; older releases cannot come back
    #[command(after_help = "Examples:\n  \
        coracle upgrade finalize\n  \
        coracle upgrade finalize --yes       for scripts\n\nExits with code 8 if a node runs an \
        older release, or stays silent for 15 s (see --timeout).\nIf it is interrupted, run it again.")]
    Finalize {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}
