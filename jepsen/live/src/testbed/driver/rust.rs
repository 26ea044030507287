//! Serves as the driver of the Rust client, in a process of its own like the other drivers. It has
//! only the calls that the cases of the rules make, and answers `"done"` where they need no result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_client::testing::conformance::Failure;
use coracle_client::{
    Client, Credentials, Error, Event, Keyspace, Lock, Operation, Token, WatchStream,
};
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::codec::Base64;

/// Sets the request's timeout on a builder, if it has one.
macro_rules! timed {
    ($request:expr, $builder:expr) => {
        match $request.timeout_ms {
            Some(ms) => $builder.timeout(Duration::from_millis(ms)),
            None => $builder,
        }
    };
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Request {
    id: u64,
    call: String,
    client: u64,
    stream: u64,
    lock: u64,
    settings: Settings,
    keyspace: Option<String>,
    timeout_ms: Option<u64>,
    key: Base64,
    value: Base64,
    prefix: Base64,
    keys: Vec<Base64>,
    operations: Vec<Request>,
    by: i64,
    if_absent: bool,
    ttl_ms: u64,
    queue: String,
    body: Base64,
}

#[derive(Default, Deserialize)]
struct Settings {
    seeds: String,
    address_map: BTreeMap<String, String>,
    credentials: Option<String>,
    token_file: Option<String>,
    timeout_ms: Option<u64>,
}

/// What requests name by numbers.
#[derive(Default)]
struct Opened {
    clients: BTreeMap<u64, Client>,
    watches: BTreeMap<u64, WatchStream>,
    locks: BTreeMap<u64, Lock>,
}

/// Serves requests until the input ends. It blocks its thread, while tasks make the calls.
pub(crate) async fn serve(settings: &str) -> Result<(), String> {
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN);
    log.with_writer(std::io::stderr).init();
    let settings = serde_json::from_str(settings).map_err(|why| format!("the settings: {why}"))?;
    let first = open(&settings).map_err(|error| error.to_string())?;
    let opened: Arc<Mutex<Opened>> = Arc::default();
    let mut calls = JoinSet::new();
    for line in std::io::stdin().lines() {
        let line = line.map_err(|error| error.to_string())?;
        while calls.try_join_next().is_some() {}
        let request: Request =
            serde_json::from_str(&line).map_err(|why| format!("{line}: {why}"))?;
        let client = opened.lock().clients.get(&request.client).unwrap_or(&first).clone();
        let opened = opened.clone();
        calls.spawn(async move {
            let line = match call(&opened, client, &request).await.map_err(Failure::from) {
                Ok(answer) => json!({ "id": request.id, "ok": answer }),
                Err(Failure { kind, outcome, message, attempts, .. }) => json!({
                    "id": request.id,
                    "error": {
                        "kind": kind, "outcome": outcome.as_str(), "message": message,
                        "attempts": attempts,
                    },
                }),
            };
            println!("{line}");
        });
    }
    Ok(())
}

fn open(settings: &Settings) -> Result<Client, Error> {
    let seeds = settings.seeds.split(',');
    let mut builder = Client::builder().seeds(seeds).address_map(settings.address_map.clone());
    if let Some(file) = &settings.credentials {
        builder = builder.credentials(Credentials::file(file));
    }
    if let Some(file) = &settings.token_file {
        builder = builder.token(Token::file(file));
    }
    if let Some(ms) = settings.timeout_ms {
        builder = builder.operation_timeout(Duration::from_millis(ms));
    }
    builder.connect_lazy()
}

async fn call(opened: &Mutex<Opened>, client: Client, request: &Request) -> Result<Value, Error> {
    let kv = client.keyspace(request.keyspace.as_deref().unwrap_or("default"));
    let (key, prefix) = (request.key.0.clone(), request.prefix.0.clone());
    match request.call.as_str() {
        "open" => {
            let client = open(&request.settings)?;
            opened.lock().clients.insert(request.client, client.clone());
            client.ready(request.timeout_ms.map_or(Duration::MAX, Duration::from_millis)).await?;
        }
        "close" => client.close().await,
        "get" => timed!(request, kv.get(key)).await.map(drop)?,
        "put" => timed!(request, kv.put(key, request.value.0.clone())).await.map(drop)?,
        "increment" => return Ok(json!({ "counter": kv.increment(key, request.by).await?.value })),
        "batch" => {
            let batch = kv.batch(request.operations.iter().map(operation));
            timed!(request, batch).await.map(drop)?;
        }
        "scan" => {
            let pairs = kv.scan(..).prefix(prefix).stream();
            let pairs = pairs.map_ok(|pair| json!([STANDARD.encode(pair.key)]));
            return Ok(json!({ "pairs": pairs.try_collect::<Vec<_>>().await? }));
        }
        "delete_range" => kv.delete_range(..).prefix(prefix).await.map(drop)?,
        "transact" => transact(&kv, request).await?,
        "lock" => {
            let lock = kv.lock(key, Duration::from_millis(request.ttl_ms)).acquire().await?;
            opened.lock().locks.insert(request.lock, lock);
        }
        "is_held" => return Ok(json!({ "held": opened.lock().locks[&request.lock].is_held() })),
        "release" => {
            let lock = opened.lock().locks.remove(&request.lock);
            lock.expect("a case releases only what it has taken").release().await?;
        }
        "watch" => {
            let watch = opened.lock().watches.remove(&request.stream);
            let mut watch = watch.unwrap_or_else(|| kv.watch(..).prefix(prefix).stream());
            let event = watch.try_next().await?;
            opened.lock().watches.insert(request.stream, watch);
            return Ok(match event.expect("a watch ends only after an error") {
                Event::Change(change) => json!({ "change": STANDARD.encode(change.key) }),
                Event::Resolved(version) => json!({ "resolved": version.to_string() }),
            });
        }
        other => panic!("the driver has no call {other}"),
    }
    Ok("done".into())
}

async fn transact(kv: &Keyspace, request: &Request) -> Result<(), Error> {
    let run = timed!(request, kv.transaction()).run(|tx| async move {
        for key in &request.keys {
            tx.get(key.0.clone()).await?;
        }
        request.operations.iter().try_for_each(|each| tx.apply(operation(each)))?;
        if !request.key.0.is_empty() {
            let key = request.key.0.clone();
            tokio::spawn(async move { tx.get(key).await });
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    });
    run.await
}

fn operation(request: &Request) -> Operation {
    let key = request.key.0.clone();
    let operation = match request.call.as_str() {
        "put" => Operation::put(key, request.value.0.clone()),
        "check" => Operation::check(key),
        "push" => Operation::push(request.queue.clone(), request.body.0.clone()),
        other => panic!("the driver has no operation {other}"),
    };
    if request.if_absent { operation.if_absent() } else { operation }
}
