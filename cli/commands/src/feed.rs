//! Implements the commands of the change feed: `watch`, `subscription` and `queue`.

mod changes;
mod failures;
mod queue;
mod letters;
mod subscription;

use crate::args::{Feed, Global};
use crate::failure::Failure;
use crate::output::Output;

/// Runs a command of the change feed.
pub async fn run(command: Feed, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Feed::Watch(watch) => changes::run(watch, global, output).await,
        Feed::Subscription(command) => subscription::run(command, global, output).await,
        Feed::Queue(command) => queue::run(command, global, output).await,
    }
}
