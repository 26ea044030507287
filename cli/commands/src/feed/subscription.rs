//! Implements `coracle subscription`.

use std::time::Duration;

use coracle_client::subscription::{NewSubscription, SubscriptionInfo};
use coracle_client::{Client, Version};
use serde::Serialize;

use super::failures;
use crate::admin::client;
use crate::args::{CreateSubscription, Global, Subscription};
use crate::data::{decode, keyspace_name};
use crate::encoding::{Text, escape};
use crate::failure::Failure;
use crate::output::{Column, Output, duration, exact_duration};
use crate::prompt;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SubscriptionView {
    name: String,
    keyspace: String,
    prefix: Text,
    #[serde(skip)]
    escaped_prefix: String,
    keep_ms: u64,
    members: usize,
    /// The version up to which all changes are acknowledged.
    acknowledged: String,
    lag_ms: u64,
}

#[derive(Serialize)]
struct RemovalView<'a> {
    name: &'a str,
    removed: bool,
}

const COLUMNS: &[Column<SubscriptionView>] = &[
    Column::text("NAME", |it| it.name.clone()),
    Column::text("KEYSPACE", |it| it.keyspace.clone()),
    Column::text("PREFIX", |it| it.escaped_prefix.clone()),
    Column::number("MEMBERS", |it| it.members.to_string()),
    Column::number("LAG", |it| duration(Duration::from_millis(it.lag_ms))),
    Column::number("KEEP", |it| exact_duration(it.keep_ms)),
    Column::number("ACKNOWLEDGED", |it: &SubscriptionView| it.acknowledged.clone()).wide(),
];

/// Runs a `subscription` subcommand.
pub(super) async fn run(
    command: Subscription,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (target, client) = client(global).await?;
    match command {
        Subscription::Create(args) => {
            let keyspace = keyspace_name(&target, args.addressing.keyspace.as_deref());
            create(&client, keyspace, &args, output).await
        }
        Subscription::Ls => {
            let listed = failures::list("subscriptions", client.subscriptions().await)?;
            let views: Vec<SubscriptionView> = listed.into_iter().map(view).collect();
            output.list("SubscriptionList", COLUMNS, &views)
        }
        Subscription::Seek { name, after, .. } => {
            let previous = read(&client, &name).await?.acknowledged;
            let moved = client.subscribe(name.as_str()).seek(after.map(Version)).await;
            moved
                .map_err(|error| failures::change(format!("move subscription {name:?}"), &error))?;
            let view = read(&client, &name).await?;
            output.item("Subscription", &view, || {
                let now = &view.acknowledged;
                format!("subscription {name} moved from version {previous} to {now}")
            })
        }
        Subscription::Rm { name, yes } => remove(&client, &name, yes, output).await,
    }
}

async fn create(
    client: &Client,
    keyspace: String,
    args: &CreateSubscription,
    output: &Output,
) -> Result<(), Failure> {
    let name = args.name.as_str();
    let prefix = decode(&args.addressing, "--prefix", &args.prefix)?;
    let mut new = NewSubscription::new(keyspace).prefix(prefix);
    if let Some(keep) = args.keep {
        new = new.keep(keep);
    }
    if let Some(timeout) = args.ack_timeout {
        new = new.ack_timeout(timeout);
    }
    if args.with_before {
        new = new.with_before();
    }
    if let Some(version) = args.after {
        new = new.after(Version(version));
    }
    let created = client.subscribe(name).create(new).await;
    let is_new = created
        .map_err(|error| Failure::change(format!("create subscription {name:?}"), &error))?;
    let view = read(client, name).await?;
    output.item("Subscription", &view, || {
        let verb = if is_new { "created" } else { "already exists, and is unchanged" };
        let (keyspace, keep) = (escape(view.keyspace.as_bytes()), exact_duration(view.keep_ms));
        format!("subscription {name} {verb} (keyspace {keyspace}, keeps changes for {keep})")
    })
}

async fn remove(client: &Client, name: &str, yes: bool, output: &Output) -> Result<(), Failure> {
    if !yes {
        let what = format!("removing subscription {name:?} drops its unacknowledged changes");
        let mismatch = "nothing was removed: that is not the subscription's name";
        prompt::confirm_name(name, &what, "pass --yes", mismatch, output).await?;
    }
    let removed = client.subscribe(name).remove().await;
    let removed = removed
        .map_err(|error| failures::change(format!("remove subscription {name:?}"), &error))?;
    output.item("SubscriptionRemoval", &RemovalView { name, removed }, || match removed {
        true => format!("subscription {name} removed"),
        false => format!("no subscription {name}: nothing to remove"),
    })
}

async fn read(client: &Client, name: &str) -> Result<SubscriptionView, Failure> {
    let info = client.subscribe(name).info().await;
    info.map(view).map_err(|error| failures::call(format!("read subscription {name:?}"), &error))
}

fn view(info: SubscriptionInfo) -> SubscriptionView {
    let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    SubscriptionView {
        prefix: Text::of(&info.prefix),
        escaped_prefix: if info.prefix.is_empty() { "-".to_owned() } else { escape(&info.prefix) },
        keep_ms: ms(info.keep),
        members: info.members,
        acknowledged: info.acknowledged.to_string(),
        lag_ms: ms(info.lag),
        name: info.name,
        keyspace: info.keyspace,
    }
}
