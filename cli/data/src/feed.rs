//! Implements the commands of the change feed: `watch`, `subscription` and `queue`.

mod changes;
mod failures;
mod scope;
mod queue;
mod letters;
mod subscription;

use coracle_cli_base::args::{Feed, Global};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;

use scope::Scope;

/// Runs a command of the change feed.
pub async fn run(command: Feed, global: &Global, output: &Output) -> Result<(), Failure> {
    match command {
        Feed::Watch(watch) => changes::run(watch, global, output).await,
        Feed::Subscription { command, ring } => {
            let scope = Scope::open(&ring, global).await?;
            let result = subscription::run(command, &scope, output).await;
            result.inspect_err(|_| scope.note_failure(output))
        }
        Feed::Queue { command, ring } => {
            let scope = Scope::open(&ring, global).await?;
            queue::run(command, &scope, output).await.inspect_err(|_| scope.note_failure(output))
        }
    }
}
