//! Lets a program that runs many commands, such as the console, give them all one cluster, one
//! client and one set of answers from the nodes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use coracle_client::Client;

use crate::context::Target;
use crate::survey::{Answers, Topic};

tokio::task_local! {
    static PINNED: Arc<Pinned>;
}

/// A cluster that commands use whatever their options and the contexts file say.
pub struct Pinned {
    /// The cluster.
    pub target: Target,
    /// Its client.
    pub client: Client,
    /// What commands use instead of asking the nodes. The program keeps it current.
    answers: Mutex<Answers>,
}

impl Pinned {
    /// Pins a cluster, with no answers yet.
    pub fn new(target: Target, client: Client) -> Arc<Pinned> {
        Arc::new(Pinned { target, client, answers: Mutex::default() })
    }

    /// Runs a command against this cluster.
    pub async fn run<F: Future>(self: Arc<Self>, command: F) -> F::Output {
        PINNED.scope(self, command).await
    }

    /// Returns the cluster of the calling command, if it runs in [`Pinned::run`].
    pub fn current() -> Option<Arc<Pinned>> {
        PINNED.try_with(Arc::clone).ok()
    }

    /// Locks the answers.
    pub fn answers(&self) -> MutexGuard<'_, Answers> {
        // Each answer is replaced as a whole, so a panic leaves none half written.
        self.answers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the answers of the pinned cluster, or else asks the nodes.
pub async fn answers(client: &Client, topic: Topic) -> Answers {
    match Pinned::current() {
        Some(pinned) => pinned.answers().clone(),
        None => Answers::ask(client, topic).await,
    }
}
