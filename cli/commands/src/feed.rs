//! Implements the commands of the change feed: `watch`, `subscription` and `queue`.

mod changes;
mod failures;
mod scope;
mod queue;
mod letters;
mod subscription;

use crate::args::{Feed, Global};
use crate::failure::Failure;
use crate::output::Output;

use scope::Scope;

/// Runs a command of the change feed.
pub async fn run(command: Feed, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Feed::Watch(watch) => changes::run(watch, global, output).await,
        Feed::Subscription { command, ring } => {
            subscription::run(command, &Scope::open(&ring, global).await?, output).await
        }
        Feed::Queue { command, ring } => {
            queue::run(command, &Scope::open(&ring, global).await?, output).await
        }
    }
}
