//! Implements `coracle context`, which manages named clusters. `coracle_cli_base::context` reads and writes
//! the file.

use std::path::Path;

use coracle_cli_base::args::{Context, Global};
use coracle_cli_base::context::{Auth, ContextEntry, Contexts, EnvVars, addresses, resolve};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output};
use serde::Serialize;

#[derive(Serialize)]
struct ContextView {
    name: String,
    current: bool,
    endpoints: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace: Option<String>,
    #[serde(flatten)]
    auth: Auth,
}

#[derive(Serialize)]
struct TargetView {
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    endpoints: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keyspace: Option<String>,
    origin: String,
    #[serde(flatten)]
    auth: Auth,
}

const COLUMNS: &[Column<ContextView>] = &[
    Column::text("CURRENT", |context| if context.current { "*" } else { "" }.to_owned()),
    Column::text("NAME", |context| context.name.clone()),
    Column::text("NODES", |context| context.endpoints.join(",")),
    Column::text("KEYSPACE", |context| {
        context.keyspace.clone().unwrap_or_else(|| "default".to_owned())
    }),
    Column::text("CREDENTIALS", |it: &ContextView| path_text(it.auth.credentials.as_deref()))
        .wide(),
    Column::text("TOKEN", |it: &ContextView| path_text(it.auth.token_file.as_deref())).wide(),
];

fn path_text(path: Option<&Path>) -> String {
    path.map_or("-".to_owned(), |path| path.display().to_string())
}

/// Runs a `context` subcommand.
pub fn run(command: Context, global: &Global, output: &Output) -> Result<(), Failure> {
    let env = EnvVars::read();
    let path = env.path()?;
    match command {
        Context::Ls => {
            let views: Vec<ContextView> = views(Contexts::load(&path)?);
            output.list("ContextList", COLUMNS, &views)
        }
        Context::Show => {
            let target = resolve(global, &env)?;
            let text = target.describe();
            let origin = target.origin.clone();
            let view = TargetView {
                context: target.context,
                endpoints: target.endpoints,
                keyspace: target.keyspace,
                origin: target.origin,
                auth: target.auth,
            };
            let auth = view.auth.describe().map(|auth| format!("\n{auth}")).unwrap_or_default();
            output.item("Context", &view, || match &view.context {
                Some(_) => format!("{text}, selected by: {origin}{auth}"),
                None => format!("{text}{auth}"),
            })
        }
        Context::Use { name } => {
            let contexts = Contexts::update(&path, |contexts| {
                let name = match name.as_str() {
                    "-" => contexts.previous.clone().ok_or_else(|| {
                        Failure::usage("there is no previous context").next("coracle context ls")
                    })?,
                    _ => name,
                };
                check_exists(contexts, &name).map(|()| contexts.set_current(&name))
            })?;
            output.line(&format!("switched to context {}", contexts.current.unwrap_or_default()))
        }
        Context::Add { name, nodes, keyspace } => {
            let endpoints = addresses(&nodes, "the command")?;
            let Auth { credentials, token_file, node_name, .. } = Auth::to_store(global)?;
            let entry = ContextEntry { endpoints, keyspace, credentials, token_file, node_name };
            let mut outcome = String::new();
            Contexts::update(&path, |contexts| {
                outcome = add(contexts, &name, entry);
                Ok(())
            })?;
            output.line(&outcome)
        }
        Context::Rm { name } => {
            Contexts::update(&path, |contexts| {
                check_exists(contexts, &name).map(|()| drop(contexts.remove(&name)))
            })?;
            output.line(&format!("{name} removed"))
        }
    }
}

/// Adds or replaces a context, and says what has happened.
fn add(contexts: &mut Contexts, name: &str, new: ContextEntry) -> String {
    let mut outcome = match contexts.contexts.get(name) {
        None => format!("{name} added"),
        Some(old) => {
            let kept = flags(&new);
            let lost = Vec::from_iter(flags(old).into_iter().filter(|flag| !kept.contains(flag)));
            match lost.is_empty() {
                true => format!("{name} replaced"),
                false => format!("{name} replaced without its former {}", lost.join(", ")),
            }
        }
    };
    contexts.contexts.insert(name.to_owned(), new);
    match contexts.current.as_deref() {
        None => {
            contexts.set_current(name);
            outcome.push_str(" and set as the current context");
        }
        Some(current) if current == name => {}
        Some(_) => outcome.push_str(&format!(". Next: coracle context use {name}")),
    }
    outcome
}

/// Returns the flags whose values a context stores.
fn flags(entry: &ContextEntry) -> Vec<&'static str> {
    let stored = [
        ("--keyspace", entry.keyspace.is_some()),
        ("--credentials", entry.credentials.is_some()),
        ("--token-file", entry.token_file.is_some()),
        ("--node-name", entry.node_name.is_some()),
    ];
    stored.into_iter().filter_map(|(flag, is_stored)| is_stored.then_some(flag)).collect()
}

fn check_exists(contexts: &Contexts, name: &str) -> Result<(), Failure> {
    match contexts.contexts.contains_key(name) {
        true => Ok(()),
        false => {
            Err(Failure::usage(format!("context {name:?} does not exist"))
                .next("coracle context ls"))
        }
    }
}

fn views(contexts: Contexts) -> Vec<ContextView> {
    let Contexts { current, contexts, .. } = contexts;
    let view = |(name, entry): (String, ContextEntry)| ContextView {
        current: current.as_deref() == Some(&name),
        name,
        auth: entry.auth(),
        endpoints: entry.endpoints,
        keyspace: entry.keyspace,
    };
    contexts.into_iter().map(view).collect()
}
