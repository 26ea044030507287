//! Implements `coracle keyspace`.

use std::time::Duration;

use coracle_cli_base::args::{Global, Keyspace, Switch};
use coracle_cli_base::context::client;
use coracle_cli_base::encoding::{entity_text, escape};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, exact_duration};
use coracle_cli_base::{prompt, rings};
use coracle_client::admin::{Job, JobKind, KeyspaceState, NewKeyspace, OperationState};
use coracle_client::topology::KeyspaceInfo;
use coracle_client::{Admin, Client, Error};
use coracle_proto::feed_keys::{SUBSCRIPTIONS, name_in};
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeyspaceView {
    id: u32,
    name: String,
    entity: String,
    history_ms: u64,
    /// For `ls` and `create`, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<String>,
    /// `open` or `closed`, for the commands that read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
    /// `on` or `off`, for the commands that read or set it.
    #[serde(skip_serializing_if = "Option::is_none")]
    change_log: Option<&'static str>,
    /// The names, for the commands that read its state.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    indexes: Vec<String>,
}

const COLUMNS: &[Column<KeyspaceView>] = &[
    Column::text("NAME", |keyspace| keyspace.name.clone()),
    Column::text("RING", |it: &KeyspaceView| it.ring.clone().unwrap_or_default()).optional(),
    Column::text("ENTITY", |keyspace| keyspace.entity.clone()),
    Column::number("HISTORY", |keyspace| exact_duration(keyspace.history_ms)),
    Column::text("STATE", |keyspace| keyspace.state.unwrap_or("-").to_owned()),
    Column::text("CHANGE-LOG", |keyspace| keyspace.change_log.unwrap_or("-").to_owned()),
    Column::text("INDEXES", |it: &KeyspaceView| it.indexes.join(",")).optional(),
    Column::number("ID", |keyspace: &KeyspaceView| keyspace.id.to_string()).wide(),
];

/// Runs a `keyspace` subcommand.
pub async fn run(command: Keyspace, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let admin = client.admin();
    match command {
        Keyspace::Set { name, history, change_log, dry_run } => {
            set(&admin, &name, (history, change_log), dry_run, output).await
        }
        Keyspace::Delete { name, yes, dry_run } => {
            delete(&client, &name, yes, dry_run, output).await
        }
        Keyspace::Close { name } => set_closed(&admin, &name, true, output).await,
        Keyspace::Open { name, yes } => {
            if !yes {
                confirm_opening(&admin, &name, output).await?;
            }
            set_closed(&admin, &name, false, output).await
        }
        Keyspace::Ls => {
            let keyspaces = admin.keyspace_states().await;
            let keyspaces =
                keyspaces.map_err(|error| Failure::call("list the keyspaces", &error))?;
            let has_rings = rings::list(&client).await?.len() > 1;
            let with_ring = |it: KeyspaceState| KeyspaceView {
                ring: has_rings.then(|| it.ring.clone()),
                ..state_view(it)
            };
            let views: Vec<KeyspaceView> = keyspaces.into_iter().map(with_ring).collect();
            output.list("KeyspaceList", COLUMNS, &views)
        }
        Keyspace::Create { name, entity, history, change_log, ring, dry_run } => {
            let new = NewKeyspace { name, entity_rule: entity, history, validate_only: dry_run };
            create(&client, new, change_log, ring.as_deref(), output).await
        }
    }
}

async fn create(
    client: &Client,
    new: NewKeyspace,
    change_log: Switch,
    ring: Option<&str>,
    output: &Output,
) -> Result<(), Failure> {
    let (admin, all) = (client.admin(), rings::list(client).await?);
    let ring = &rings::choose(&all, ring, "--ring NAME")?.name;
    let (what, dry_run) = (format!("create keyspace {:?}", new.name), new.validate_only);
    // Creating it again with the same settings succeeds and changes nothing.
    let existing = rings::of_keyspace(&all, &new.name).is_some();
    let created = admin.create_keyspace_in(ring, new, change_log == Switch::On).await;
    let created = created.map_err(|error| create_failure(what, &error))?;
    let view = if change_log == Switch::On { view(created.info) } else { state_view(created) };
    let view = KeyspaceView { ring: (all.len() > 1).then(|| ring.clone()), ..view };
    output.item("Keyspace", &view, || {
        let KeyspaceView { name, entity, .. } = &view;
        let ring = view.ring.as_ref().map(|ring| format!(", ring {ring}")).unwrap_or_default();
        match dry_run {
            _ if existing => format!("keyspace {name} already exists (entity {entity}{ring})"),
            true => format!("keyspace {name} can be created"),
            false => format!(
                "keyspace {name} created (entity {entity}{ring}). Next: coracle put K V -k {name}"
            ),
        }
    })
}

async fn set(
    admin: &Admin,
    name: &str,
    (history, change_log): (Option<Duration>, Option<Switch>),
    dry_run: bool,
    output: &Output,
) -> Result<(), Failure> {
    let failure = |error: Error| Failure::change(format!("change keyspace {name:?}"), &error);
    let (mut changed, mut kept) = (None, Vec::new());
    // The change log comes first, because the cluster may refuse it.
    if let Some(switch) = change_log {
        let state =
            admin.set_change_log(name, switch == Switch::On, dry_run).await.map_err(failure)?;
        kept.push(if state.change_log { "a change log" } else { "no change log" }.to_owned());
        changed = Some(state_view(state));
    }
    if let Some(history) = history {
        let info = view(admin.set_history(name, history, dry_run).await.map_err(failure)?);
        kept.push(format!("a history of {}", exact_duration(info.history_ms)));
        changed = Some(KeyspaceView { history_ms: info.history_ms, ..changed.unwrap_or(info) });
    }
    let changed = changed.expect("the arguments require a setting");
    output.item("Keyspace", &changed, || {
        let verb = if dry_run { "would keep" } else { "keeps" };
        format!("keyspace {name} {verb} {}", kept.join(" and "))
    })
}

async fn delete(
    client: &Client,
    name: &str,
    yes: bool,
    dry_run: bool,
    output: &Output,
) -> Result<(), Failure> {
    let admin = &client.admin();
    let states = admin.keyspace_states().await;
    let states = states.map_err(|error| Failure::call("list the keyspaces", &error))?;
    let exists = |name: &str| states.iter().any(|it| it.info.name == name);
    let ring = states.iter().find(|it| it.info.name == name).map_or("", |it| it.ring.as_str());
    let own = name_in(SUBSCRIPTIONS, ring);
    let may_be_subscribed = exists(name) && exists(&own);
    if may_be_subscribed && let Some(warning) = subscriptions_warning(client, name, &own).await {
        output.note(&warning);
    }
    let Some(keyspace) = states.into_iter().map(|it| it.info).find(|it| it.name == name) else {
        let failure = Failure::failed(format!("keyspace {name:?} does not exist"));
        return Err(failure.next("coracle keyspace ls"));
    };
    if let Some(warning) = crate::access::deletion::warning(admin, name).await {
        output.note(&warning);
    }
    if !yes && !dry_run {
        let what = format!("this deletes keyspace {name} with all its keys");
        prompt::confirm_keyspace(name, &what, "pass --yes", output).await?;
    }
    let what = format!("delete keyspace {name:?}");
    let deleted = admin.delete_keyspace(&keyspace, dry_run).await;
    deleted.map_err(|error| Failure::change(what, &error))?;
    output.item("Keyspace", &view(keyspace), || match dry_run {
        true => format!(
            "keyspace {name} can be deleted. To count its keys: coracle delete-range -k {name} \
             --dry-run"
        ),
        false => format!("keyspace {name} deleted; its disk space is freed within minutes"),
    })
}

/// Names the subscriptions that end with a keyspace. `own` is the keyspace of its ring's
/// subscriptions. The caller may lack the right to list them, which does not prevent the deletion.
async fn subscriptions_warning(client: &Client, keyspace: &str, own: &str) -> Option<String> {
    let all = match client.keyspace(own).subscriptions().await {
        Ok(all) => all,
        Err(error) => {
            return Some(format!("cannot check whether {keyspace} has subscriptions: {error}"));
        }
    };
    let ended = all.iter().filter(|it| keyspace == own || it.keyspace == keyspace);
    let names: Vec<String> = ended.map(|it| escape(it.name.as_bytes())).collect();
    if names.is_empty() {
        return None;
    }
    let flag = if own == SUBSCRIPTIONS { String::new() } else { format!(" -k {own}") };
    let outlook = match keyspace == own {
        true => String::new(),
        false => format!(
            ". A new keyspace of this name does not resume them: coracle subscription rm NAME{flag}"
        ),
    };
    Some(format!("deleting {keyspace} ends these subscriptions: {}{outlook}", names.join(", ")))
}

async fn set_closed(
    admin: &Admin,
    name: &str,
    closed: bool,
    output: &Output,
) -> Result<(), Failure> {
    let what = format!("{} keyspace {name:?}", if closed { "close" } else { "open" });
    let changed = admin.backups().set_closed(name, closed).await;
    let view = state_view(changed.map_err(|error| match Failure::change(what, &error) {
        failure if failure.exit == Exit::Unknown => {
            failure.next("some nodes may not have the change yet: rerun the command")
        }
        failure => failure,
    })?);
    output.item("Keyspace", &view, || match closed {
        true => format!("keyspace {name} is closed. To serve it: coracle keyspace open {name}"),
        false => format!("keyspace {name} is open"),
    })
}

/// Asks for confirmation if the latest restore into a closed keyspace is unfinished or cancelled.
async fn confirm_opening(admin: &Admin, name: &str, output: &Output) -> Result<(), Failure> {
    let (_, jobs) = admin.operations_and_jobs().await.map_err(|error| {
        Failure::call("check for a restore", &error).next("pass --yes to open it regardless")
    })?;
    let fills =
        |job: &&Job| job.kind == JobKind::Restore && job.keyspaces.iter().any(|it| it == name);
    let is_partial = |job: &&Job| !job.has_ended() || job.state == OperationState::Cancelled;
    let Some(restore) = jobs.iter().find(fills).filter(is_partial) else { return Ok(()) };
    let is_open = |keyspace: &KeyspaceState| keyspace.info.name == name && !keyspace.is_closed();
    if admin.keyspace_states().await.is_ok_and(|all| all.iter().any(is_open)) {
        return Ok(());
    }
    let id = restore.id;
    let what = format!("this ends restore {id} and serves keyspace {name} with keys missing");
    let next = "let coracle restore finish, or pass --yes";
    let mismatch = "nothing was changed: that is not the keyspace's name";
    prompt::confirm_name(name, &what, next, mismatch, output).await
}

/// Builds the error for a failed create. The usual cause is an existing keyspace with a different
/// entity rule.
fn create_failure(what: String, error: &Error) -> Failure {
    let failure = Failure::change(what, error);
    match error.reason() {
        Some("KEYSPACE_EXISTS") => failure.next(
            "coracle keyspace ls shows its settings. Its entity rule cannot be changed: choose another name, \
             or delete it with all its keys first (coracle keyspace delete)",
        ),
        _ => failure,
    }
}

fn state_view(keyspace: KeyspaceState) -> KeyspaceView {
    let state = Some(if keyspace.is_closed() { "closed" } else { "open" });
    let change_log = Some(if keyspace.change_log { "on" } else { "off" });
    KeyspaceView { state, change_log, indexes: keyspace.indexes, ..view(keyspace.info) }
}

fn view(keyspace: KeyspaceInfo) -> KeyspaceView {
    KeyspaceView {
        id: keyspace.id,
        name: keyspace.name,
        entity: entity_text(keyspace.entity_rule),
        ring: None,
        state: None,
        change_log: None,
        indexes: Vec::new(),
        history_ms: keyspace.history.as_millis() as u64,
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::units::parse_duration;

    use super::*;

    #[test]
    fn history_format_round_trips() {
        for text in ["0s", "1ms", "90s", "2m", "61m", "2h", "25h", "7d"] {
            let ms = parse_duration(text).expect("a duration").as_millis() as u64;
            assert_eq!(exact_duration(ms), text);
        }
    }
}
