//! Sends a mail for every order, with a consumer group that survives the death of its members.
//!
//! The shop only writes orders. The subscription keeps each change until a member acknowledges it,
//! so no order lacks its mail. A member can die between sending and acknowledging, and the change
//! then comes again. Its key and version identify it, so the mail provider can drop the repetition.
//!
//! ```sh
//! cargo run -p coracle-client --example mailer                      # in memory
//! cargo run -p coracle-client --example mailer -- 127.0.0.1:7401    # a cluster
//! ```
//!
//! It takes a quarter of a minute, because a dead member's lease must expire.

use std::collections::BTreeMap;
use std::error::Error;
use std::future::pending;
use std::time::Duration;

use coracle_client::Client;
use coracle_client::admin::NewKeyspace;
use coracle_client::subscription::{Message, NewSubscription};
use coracle_client::testing::FakeCluster;
use futures_util::TryStreamExt;
use tokio::sync::watch;

const KEYSPACE: &str = "example-orders";
const SUBSCRIPTION: &str = "example-mailer";
const ORDERS: usize = 20;

/// Runs one member. Start as many as you need: they share the changes. `send` takes an idempotency
/// key and an address, and returns whether the provider accepted the mail.
pub(crate) async fn serve(
    kv: &Client,
    send: impl AsyncFn(String, String) -> bool,
) -> Result<(), Box<dyn Error>> {
    let mut member = kv.subscribe(SUBSCRIPTION).stream();
    while let Some(message) = member.try_next().await? {
        let delivery = match message {
            Message::Change(delivery) => delivery,
            // No member ran for longer than the subscription keeps changes. Some orders lack their
            // mails, so the gap is not acknowledged.
            Message::Gap { partition, after, oldest } => {
                return Err(format!(
                    "partition {partition} lost the changes {after} to {oldest}: send the missing \
                     mails, and run `coracle subscription seek {SUBSCRIPTION}`"
                )
                .into());
            }
        };
        let change = delivery.change();
        let Some(order) = &change.entry else {
            // A deleted order needs no mail.
            delivery.ack();
            continue;
        };
        let id = format!("{}@{}", String::from_utf8_lossy(&change.key), change.version);
        let address = String::from_utf8_lossy(&order.value).into_owned();
        match send(id, address).await {
            true => delivery.ack(),
            // It comes again, until the provider accepts it.
            false => delivery.fail(),
        }
    }
    Ok(())
}

/// Runs the example.
pub(crate) async fn run(kv: &Client) -> Result<(), Box<dyn Error>> {
    kv.admin().create_keyspace(NewKeyspace::new(KEYSPACE)).await?;
    let subscription = kv.subscribe(SUBSCRIPTION);
    let new = NewSubscription::new(KEYSPACE).prefix("order/").keep(Duration::from_secs(3_600));
    subscription.create(new).await?;
    for number in 0..ORDERS {
        let address = format!("customer{number}@example.org");
        kv.keyspace(KEYSPACE).put(format!("order/{number}"), address).await?;
    }

    // The provider counts the requests per idempotency key, and sends one mail for each key.
    let (provider, mut mails) = watch::channel(BTreeMap::<String, u32>::new());
    let accept = |id: String| provider.send_modify(|mails| *mails.entry(id).or_default() += 1);

    // The first member dies after its fifth mail is accepted, before it acknowledges the change.
    let doomed = serve(kv, async |id, _address| {
        accept(id);
        let is_last = provider.borrow().len() == 5;
        if is_last { pending().await } else { true }
    });
    tokio::select! {
        ended = doomed => ended?,
        _ = mails.wait_for(|mails| mails.len() == 5) => {}
    }

    let successor = serve(kv, async |id, _address| {
        accept(id);
        true
    });
    // The unacknowledged change must come again.
    let is_done = |mails: &BTreeMap<String, u32>| {
        mails.len() == ORDERS && mails.values().any(|requests| *requests > 1)
    };
    tokio::select! {
        ended = successor => ended?,
        _ = mails.wait_for(is_done) => {}
    }
    assert!(is_done(&mails.borrow()), "every order has its mail");
    subscription.remove().await?;
    println!("mailer: {ORDERS} orders, {ORDERS} mails, although a member died");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let fake = FakeCluster::start();
    let client = async || match std::env::args().nth(1) {
        Some(seeds) => Client::connect(&seeds).await,
        None => Ok(fake.client().await),
    };
    run(&client().await?).await
}
