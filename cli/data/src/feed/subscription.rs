//! Implements `coracle subscription`.

use std::time::Duration;

use bytes::Bytes;
use coracle_cli_base::args::{CreateSubscription, Subscription};
use coracle_cli_base::encoding::{Text, decode_argument, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, duration, exact_duration};
use coracle_cli_base::prompt;
use coracle_client::queue::Retries;
use coracle_client::subscription::{NewSubscription, Settings, SubscriptionState};
use coracle_client::{Client, ErrorKind, Version};
use futures_util::TryStreamExt;
use serde::Serialize;

use super::scope::Scope;
use super::{failures, letters};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SubscriptionView {
    name: String,
    keyspace: String,
    prefix: Text,
    #[serde(skip)]
    escaped_prefix: String,
    #[serde(flatten)]
    settings: SettingsView,
    with_before: bool,
    /// `active`, `loading` or `orphaned`.
    state: &'static str,
    members: usize,
    /// The version up to which all changes are acknowledged.
    acknowledged: String,
    lag_ms: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SettingsView {
    keep_ms: u64,
    /// `None` for no limit.
    ack_timeout_ms: Option<u64>,
    /// `None` for no limit.
    attempts: Option<u32>,
    backoff_min_ms: u64,
    backoff_max_ms: u64,
}

#[derive(Serialize)]
struct ChangeView<'a> {
    name: &'a str,
    old: SettingsView,
    new: SettingsView,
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
    Column::number("KEEP", |it| exact_duration(it.settings.keep_ms)),
    Column::text("STATE", |it| it.state.to_owned()),
    Column::number("ATTEMPTS", |it: &SubscriptionView| it.settings.attempts_text()).wide(),
    Column::number("ACKNOWLEDGED", |it: &SubscriptionView| it.acknowledged.clone()).wide(),
];

/// Runs a `subscription` subcommand.
pub(super) async fn run(
    command: Subscription,
    scope: &Scope,
    output: &Output,
) -> Result<(), Failure> {
    let (handle, flag) = (scope.handle(), scope.flag());
    match command {
        Subscription::Create(args) => create(scope, &args, output).await,
        Subscription::Set { name, settings } => {
            if settings.is_empty() {
                return Err(Failure::usage("no setting is named").next(
                    "add --keep, --ack-timeout, --attempts, --backoff-min or --backoff-max",
                ));
            }
            let set = scope.subscription(&name).set(|it| *it = settings.over(*it)).await;
            let what = format!("change subscription {name:?}");
            let (old, new) = set.map_err(|error| failures::change(what, &error))?;
            let view =
                ChangeView { name: &name, old: SettingsView::of(old), new: SettingsView::of(new) };
            output.item("SubscriptionChange", &view, || match old == new {
                true => format!("subscription {name} already has these settings"),
                false => format!("subscription {name}: {}", differences(old, new).join(", ")),
            })
        }
        Subscription::Ls => {
            let listed = failures::list("subscriptions", handle.subscription_states().await)?;
            scope.note_ring("subscriptions", output);
            for orphan in listed.iter().filter(|state| state.is_orphaned) {
                let name = escape(orphan.info.name.as_bytes());
                output.note(&format!(
                    "subscription {name} gets no changes, because its keyspace was deleted: run \
                     coracle subscription rm {name}{flag}"
                ));
            }
            let views: Vec<SubscriptionView> = listed.into_iter().map(view).collect();
            output.list("SubscriptionList", COLUMNS, &views)
        }
        Subscription::Seek { name, after, with_snapshot, yes, .. } => {
            seek(scope, &name, after.map(Version), with_snapshot, yes, output).await
        }
        Subscription::Dead { name, limit, encoding } => {
            letters::list(scope, &name, limit, encoding, output).await
        }
        Subscription::Redeliver { name } => letters::redeliver(scope, &name, output).await,
        Subscription::Rm { name, yes } => remove(scope, &name, yes, output).await,
    }
}

async fn create(scope: &Scope, args: &CreateSubscription, output: &Output) -> Result<(), Failure> {
    let (name, keyspace) = (args.name.as_str(), &scope.keyspace);
    let (subscription, what) =
        (scope.new_subscription(name), format!("create subscription {name:?}"));
    let prefix = decode_argument(&args.addressing, "--prefix", &args.prefix)?;
    let Settings { keep, ack_timeout, retries, .. } = args.settings.over(Settings::default());
    let mut new = NewSubscription::new(keyspace.as_str()).prefix(prefix.clone());
    new = new.retries(retries);
    // An existing subscription keeps its position, and `check_same` compares its settings.
    let is_missing = subscription.info().await.is_err();
    if is_missing {
        new = new.keep(keep).ack_timeout(ack_timeout);
    }
    if args.with_before {
        new = new.with_before();
    }
    if args.with_snapshot {
        new = new.with_snapshot();
    }
    if let Some(version) = args.after.map(Version) {
        if is_missing {
            check_readable(&scope.client, keyspace, &prefix, version, &what).await?;
        }
        new = new.after(version);
    }
    let is_new = subscription.create(new).await.map_err(|error| Failure::change(what, &error))?;
    let state = read(scope, name).await?;
    if !is_new {
        check_same(&state, scope, args)?;
    }
    let view = view(state);
    output.item("Subscription", &view, || {
        let verb = if is_new { "created" } else { "already exists, and is unchanged" };
        let keyspace = escape(view.keyspace.as_bytes());
        let keep = exact_duration(view.settings.keep_ms);
        format!("subscription {name} {verb} (keyspace {keyspace}, keeps changes for {keep})")
    })
}

/// Fails if an existing subscription has other settings than those that `create` names.
fn check_same(
    state: &SubscriptionState,
    scope: &Scope,
    args: &CreateSubscription,
) -> Result<(), Failure> {
    let (name, flag) = (&args.name, scope.flag());
    let changes = differences(state.settings, args.settings.over(state.settings)).join(", ");
    if changes.is_empty() {
        return Ok(());
    }
    let what =
        format!("subscription {name} exists with other settings: this would change {changes}");
    Err(Failure::new(Exit::Precondition, what)
        .next(format!("change them with coracle subscription set {name}{flag}")))
}

async fn seek(
    scope: &Scope,
    name: &str,
    after: Option<Version>,
    with_snapshot: bool,
    yes: bool,
    output: &Output,
) -> Result<(), Failure> {
    let (subscription, what) = (scope.subscription(name), format!("move subscription {name:?}"));
    let previous = read(scope, name).await?.info;
    if let Some(version) = after {
        check_readable(&scope.client, &previous.keyspace, &previous.prefix, version, &what).await?;
    }
    if !yes && after.is_none_or(|after| after > previous.acknowledged) {
        let what = format!("moving subscription {name:?} ahead drops unacknowledged changes");
        let mismatch = "nothing was moved: that is not the subscription's name";
        prompt::confirm_name(name, &what, "pass --yes", mismatch, output).await?;
    }
    let moved = match with_snapshot {
        true => subscription.seek_to_snapshot().await,
        false => subscription.seek(after).await,
    };
    moved.map_err(|error| failures::change(what, &error))?;
    let view = view(read(scope, name).await?);
    output.item("Subscription", &view, || {
        let (previous, now) = (previous.acknowledged, &view.acknowledged);
        format!("subscription {name} moved from version {previous} to {now}")
    })
}

/// Refuses a version that the keyspace's history has passed. Any other error is left to the change
/// itself, since the caller need not be allowed to scan.
async fn check_readable(
    client: &Client,
    keyspace: &str,
    prefix: &Bytes,
    version: Version,
    what: &str,
) -> Result<(), Failure> {
    let keyspace = client.keyspace(keyspace);
    // A scan asks every shard. A watch also knows when the change log was last switched on.
    let scan = keyspace.scan(..).prefix(prefix.clone()).keys_only().limit(1).at(version);
    let watch = keyspace.watch(..).prefix(prefix.clone()).keys_only().after(version);
    let (mut keys, mut events) = (scan.stream(), watch.stream());
    let errors = [keys.try_next().await.err(), events.try_next().await.err()];
    match errors.into_iter().flatten().find(|error| error.kind() == ErrorKind::VersionGone) {
        Some(error) => {
            let oldest = error.oldest_version().map(|it| format!("; the history begins at {it}"));
            let next = "name a later version, or start over with --with-snapshot";
            Err(Failure::call(what, &error).next(format!("{next}{}", oldest.unwrap_or_default())))
        }
        None => Ok(()),
    }
}

async fn remove(scope: &Scope, name: &str, yes: bool, output: &Output) -> Result<(), Failure> {
    if !yes {
        let what = format!("removing subscription {name:?} drops its unacknowledged changes");
        let mismatch = "nothing was removed: that is not the subscription's name";
        prompt::confirm_name(name, &what, "pass --yes", mismatch, output).await?;
    }
    let removed = scope.subscription(name).remove().await;
    let removed = removed
        .map_err(|error| failures::change(format!("remove subscription {name:?}"), &error))?;
    output.item("SubscriptionRemoval", &RemovalView { name, removed }, || match removed {
        true => format!("subscription {name} removed"),
        false => format!("no subscription {name}: nothing to remove"),
    })
}

async fn read(scope: &Scope, name: &str) -> Result<SubscriptionState, Failure> {
    let state = scope.subscription(name).state().await;
    state.map_err(|error| failures::call(format!("read subscription {name:?}"), &error))
}

/// Describes each setting that differs, with both values.
fn differences(old: Settings, new: Settings) -> Vec<String> {
    let pairs = SettingsView::of(old).texts().into_iter().zip(SettingsView::of(new).texts());
    let changed = pairs.filter(|(old, new)| old != new);
    changed.map(|((flag, old), (_, new))| format!("{flag} from {old} to {new}")).collect()
}

fn view(state: SubscriptionState) -> SubscriptionView {
    let SubscriptionState { info, settings, with_before, is_loading, is_orphaned, .. } = state;
    SubscriptionView {
        prefix: Text::of(&info.prefix),
        escaped_prefix: if info.prefix.is_empty() { "-".to_owned() } else { escape(&info.prefix) },
        settings: SettingsView::of(settings),
        with_before,
        state: match (is_orphaned, is_loading) {
            (true, _) => "orphaned",
            (false, true) => "loading",
            (false, false) => "active",
        },
        members: info.members,
        acknowledged: info.acknowledged.to_string(),
        lag_ms: millis(info.lag),
        name: info.name,
        keyspace: info.keyspace,
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

impl SettingsView {
    fn of(settings: Settings) -> SettingsView {
        let Retries { attempts, backoff_min, backoff_max } = settings.retries;
        SettingsView {
            keep_ms: millis(settings.keep),
            ack_timeout_ms: (settings.ack_timeout != Settings::NO_ACK_TIMEOUT)
                .then(|| millis(settings.ack_timeout)),
            attempts: (attempts != Retries::FOREVER).then_some(attempts),
            backoff_min_ms: millis(backoff_min),
            backoff_max_ms: millis(backoff_max),
        }
    }

    /// Returns the flag and the value of each setting.
    fn texts(&self) -> [(&'static str, String); 5] {
        [
            ("--keep", exact_duration(self.keep_ms)),
            (
                "--ack-timeout",
                self.ack_timeout_ms.map_or_else(|| "forever".to_owned(), exact_duration),
            ),
            ("--attempts", self.attempts_text()),
            ("--backoff-min", exact_duration(self.backoff_min_ms)),
            ("--backoff-max", exact_duration(self.backoff_max_ms)),
        ]
    }

    fn attempts_text(&self) -> String {
        self.attempts.map_or_else(|| "forever".to_owned(), |attempts| attempts.to_string())
    }
}
