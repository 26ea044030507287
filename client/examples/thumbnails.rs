//! Makes thumbnails from a work queue, with retries and a list of dead tasks.
//!
//! A task names an image. A worker that takes it has a lease until the visibility timeout; if the
//! worker dies, another gets the task. So work can run twice, and must be idempotent: here it
//! overwrites the same key. After ten attempts a task is dead, and waits for an operator.
//!
//! ```sh
//! cargo run -p coracle-client --example thumbnails                      # in memory
//! cargo run -p coracle-client --example thumbnails -- 127.0.0.1:7401    # a cluster
//! ```

use std::time::Duration;

use bytes::Bytes;
use coracle_client::admin::NewKeyspace;
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, Error, Keyspace, Queue};

const KEYSPACE: &str = "example-images";
const QUEUE: &str = "example-thumbnails";

/// Length of a lease. It must exceed the longest time that one task takes.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);

/// Wait after the first failure; it doubles with each further one. A real service waits seconds.
const BACKOFF: Duration = Duration::from_millis(2);

/// Stores an image, then asks for its thumbnail.
async fn upload(images: &Keyspace, queue: &Queue, name: &str, image: &str) -> Result<(), Error> {
    images.put(format!("image/{name}"), image.to_owned()).await?;
    queue.push(name.to_owned()).await?;
    Ok(())
}

/// Runs one worker until a call fails. Start as many as you need.
async fn work(images: &Keyspace, queue: &Queue) -> Result<(), Error> {
    loop {
        let task = queue.take().await?;
        let name = String::from_utf8_lossy(task.body()).into_owned();
        let Some(image) = images.get(format!("image/{name}")).await? else {
            // The image was deleted meanwhile.
            task.done().await?;
            continue;
        };
        let attempt = task.attempt();
        let had_lease = match shrink(&image.value, attempt) {
            Some(thumbnail) => {
                images.put(format!("thumbnail/{name}"), thumbnail).await?;
                task.done().await?
            }
            None => task.retry_after(BACKOFF * 2_u32.pow(attempt - 1)).await?,
        };
        if !had_lease {
            eprintln!("thumbnails: {name} took too long, and another worker has taken it");
        }
    }
}

/// Stands for an image library. It fails twice on a huge image, and always on a corrupt one.
fn shrink(image: &Bytes, attempt: u32) -> Option<Bytes> {
    let fails = image.starts_with(b"corrupt") || (image.starts_with(b"huge") && attempt < 3);
    (!fails).then(|| image.slice(..image.len().min(4)))
}

/// Runs two workers until the queue has only dead tasks.
async fn drain(images: &Keyspace, queue: &Queue) -> Result<(), Error> {
    let is_empty = async {
        loop {
            let info = queue.info().await?;
            if info.due + info.later == 0 {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        failed = work(images, queue) => failed,
        failed = work(images, queue) => failed,
        drained = is_empty => drained,
    }
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Error> {
    kv.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await?;
    let images = kv.keyspace(KEYSPACE);
    images.delete_range(..).prefix("thumbnail/").await?;
    let queue = kv.queue(QUEUE).visibility_timeout(VISIBILITY_TIMEOUT);
    queue.create().await?;

    // A worker takes the first task, and dies.
    upload(&images, &queue, "cat", "cat on a mat").await?;
    drop(queue.take().await?);
    upload(&images, &queue, "map", "huge map").await?;
    upload(&images, &queue, "scan", "corrupt").await?;
    drain(&images, &queue).await?;
    let found = images.multi_get(["thumbnail/cat", "thumbnail/map", "thumbnail/scan"]).await?;
    assert_eq!(found.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false]);

    // An operator repairs the image, and retries its task, as `coracle queue retry` does.
    let dead = queue.dead(10).await?;
    assert_eq!((dead.len(), &dead[0].body[..], dead[0].attempts), (1, &b"scan"[..], 10));
    images.put("image/scan", "scan of a letter").await?;
    assert!(queue.retry_dead(dead[0].id).await?);
    drain(&images, &queue).await?;
    assert_eq!(images.get("thumbnail/scan").await?.expect("the retry succeeded").value, "scan");
    println!("thumbnails: 3 made, after a worker's death, two failures and a dead task");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?).await
}
