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
use coracle_client::queue::{Retries, TakenTask};
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, Error, Keyspace, Queue};

const KEYSPACE: &str = "example-images";
const QUEUE: &str = "example-thumbnails";

/// Length of a lease, and so the time until a dead worker's task comes again.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(2);

/// Wait after the first failure; it doubles with each further one. A real service waits seconds.
const BACKOFF: Duration = Duration::from_millis(2);

/// Stores an image, then asks for its thumbnail.
async fn upload(images: &Keyspace, queue: &Queue, name: &str, image: &str) -> Result<(), Error> {
    images.put(format!("image/{name}"), image.to_owned()).await?;
    queue.push(name.to_owned()).await?;
    Ok(())
}

/// Handles one task. After an error, the task comes again.
async fn work(images: Keyspace, task: TakenTask) -> Result<(), Box<dyn std::error::Error>> {
    let name = String::from_utf8_lossy(&task.body);
    // The image may have been deleted meanwhile.
    let Some(image) = images.get(format!("image/{name}")).await? else { return Ok(()) };
    let thumbnail = shrink(&image.value, task.attempt).ok_or("cannot shrink the image")?;
    images.put(format!("thumbnail/{name}"), thumbnail).await?;
    Ok(())
}

/// Stands for an image library. It fails twice on a huge image, and always on a corrupt one.
fn shrink(image: &Bytes, attempt: u32) -> Option<Bytes> {
    let fails = image.starts_with(b"corrupt") || (image.starts_with(b"huge") && attempt < 3);
    (!fails).then(|| image.slice(..image.len().min(4)))
}

/// Runs a worker until the queue has only dead tasks. A service would stop it on SIGTERM.
async fn finish_all(images: &Keyspace, queue: &Queue) -> Result<(), Error> {
    let (images, counted) = (images.clone(), queue.clone());
    let is_empty = async move {
        while counted.info().await.is_ok_and(|info| info.due + info.later > 0) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let worker = queue.worker().concurrency(2).time_limit(Duration::from_secs(60));
    worker.stop_on(is_empty).run(move |task| work(images.clone(), task)).await
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Error> {
    kv.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await?;
    let images = kv.keyspace(KEYSPACE);
    images.delete_range(..).prefix("thumbnail/").await?;
    let retries = Retries { attempts: 10, backoff_min: BACKOFF, ..Retries::default() };
    let queue = kv.queue(QUEUE).visibility_timeout(VISIBILITY_TIMEOUT).retries(retries);
    queue.create().await?;

    // A worker takes the first task, and dies.
    upload(&images, &queue, "cat", "cat on a mat").await?;
    drop(queue.take().await?);
    upload(&images, &queue, "map", "huge map").await?;
    upload(&images, &queue, "scan", "corrupt").await?;
    finish_all(&images, &queue).await?;
    let found = images.multi_get(["thumbnail/cat", "thumbnail/map", "thumbnail/scan"]).await?;
    assert_eq!(found.iter().map(Option::is_some).collect::<Vec<_>>(), [true, true, false]);

    // An operator repairs the image, and retries its task, as `coracle queue retry` does.
    let dead = queue.dead(10).await?;
    assert_eq!((dead.len(), &dead[0].body[..], dead[0].attempts), (1, &b"scan"[..], 10));
    images.put("image/scan", "scan of a letter").await?;
    assert!(queue.retry_dead(dead[0].id).await?);
    finish_all(&images, &queue).await?;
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
