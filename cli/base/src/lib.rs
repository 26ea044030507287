//! Holds what the commands of `coracle` share: arguments, output, failures and the choice of the
//! cluster. It must not know the crates of the commands.

pub mod quote;
pub mod world;
pub mod options;
pub mod failure;
pub mod outage;
pub mod retries;
pub mod output;
pub mod cert;
pub mod args;
pub mod encoding;
pub mod watch;
pub mod prompt;
pub mod settings;
pub mod files;
pub mod rings;
pub mod survey;
pub mod context;
pub mod pinned;
pub mod slips;
pub mod state;
pub mod batcher;
pub mod pace;
pub mod cluster_state;
pub mod progress;
pub mod wait;
pub mod job;
pub mod operation_view;
pub mod source;
pub mod letters;
pub mod export_file;
