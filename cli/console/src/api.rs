//! Answers the page's calls. Equal calls share one read, and a slow read holds no connection.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use clap::{CommandFactory, FromArgMatches};
use coracle_cli_admin::doctor::findings::DiagnosisView;
use coracle_cli_admin::doctor::wire_json;
use coracle_cli_base::args::{Cli, Format, Global, parse_node};
use coracle_cli_base::context::Target;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::pinned::Pinned;
use coracle_cli_base::survey::is_refusal;
use coracle_cli_commands::demo::remote::Remote;
use coracle_cli_commands::demo::screen::Command;
use coracle_cli_commands::dispatch;
use coracle_client::IndexInfo;
use coracle_proto::limits::check_keyspace_name;
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::collector::Collector;
use crate::history;
use crate::http::{Call, Waiting};
use crate::reads::{READS, Read, WATCH};
use crate::reply::{Reply, response};

/// Wait for a read, after which the page is told to ask again. A browser has six connections, which
/// reads that lack a quorum would otherwise occupy.
const PENDING_AFTER: Duration = Duration::from_millis(1_500);
/// Different reads that run or are remembered, many times what all views need. More are refused.
const SHARED_MAX: usize = 256;
/// Time for which a read with parameters is shared: long enough for a page that was told to ask
/// again.
const SHARED_BRIEFLY: Duration = Duration::from_millis(250);
/// Rounds for which the history of an hour and of a day is shared, because each node sends it
/// whole. That is half a step: of the hour in a small cluster, of the day in a large one.
const HOUR_SHARED: u32 = 5;
const DAY_SHARED: u32 = 30;
/// Timeout of a node's diagnosis or history.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a watch's lines are sent.
const WATCH_FLUSH: Duration = Duration::from_millis(100);

/// A read's reply and when it expires, once it has one. A refusal never expires: repeating the read
/// would only fill the audit log.
type Shared = watch::Receiver<Option<(Reply, Option<Instant>)>>;

/// The routes below `/api/`.
pub(crate) struct Api {
    collector: Rc<Collector>,
    global: Global,
    /// Only the demo has one, and so routes that act.
    remote: Option<Remote>,
    /// Built once, because that takes longer than most reads.
    parser: RefCell<clap::Command>,
    /// By route and query.
    shared: RefCell<BTreeMap<(String, String), Shared>>,
    /// Each node's latest history of the hour and of the day, which outlives the node.
    histories: RefCell<[history::Kept; 2]>,
    tasks: RefCell<JoinSet<()>>,
}

impl Api {
    pub(crate) fn new(pinned: Arc<Pinned>, global: Global, remote: Option<Remote>) -> Rc<Api> {
        Rc::new(Api {
            collector: Collector::new(pinned),
            global,
            remote,
            parser: RefCell::new(Cli::command()),
            shared: RefCell::default(),
            histories: RefCell::default(),
            tasks: RefCell::default(),
        })
    }

    /// Answers calls concurrently, until the listener ends.
    pub(crate) async fn serve(self: Rc<Self>, mut calls: mpsc::Receiver<Waiting>) {
        while let Some((call, done)) = calls.recv().await {
            let api = self.clone();
            self.spawn(async move {
                // The tab may have been closed meanwhile.
                let _ = done.send(api.answer(call).await);
            });
        }
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let mut tasks = self.tasks.borrow_mut();
        while tasks.try_join_next().is_some() {}
        tasks.spawn_local(task);
    }

    async fn answer(self: Rc<Self>, call: Call) -> Response {
        let Call { method, route, query } = call;
        let reply = match (method.as_str(), route.as_str(), &self.remote) {
            ("GET", "watch", _) => return self.clone().watch(query),
            ("GET", "Demo", Some(remote)) => Reply::document("Demo", &remote.state()),
            ("GET", _, _) => self.share(route.clone(), query).await,
            ("POST", "retry", _) => {
                self.collector.forget_refusals();
                self.shared.borrow_mut().retain(|_, it| it.borrow().is_none());
                Reply::document("Retry", &json!({}))
            }
            (_, _, Some(remote)) if method == Method::POST => {
                act(remote, &route, &query).await.unwrap_or_else(|it| Reply::failure(&it))
            }
            _ => Reply::refusal(StatusCode::METHOD_NOT_ALLOWED, "the console changes nothing"),
        };
        reply.into_response()
    }

    /// Returns the reply of an equal read that is running or recent, or else of a new one.
    async fn share(self: &Rc<Self>, route: String, query: String) -> Reply {
        let Some(mut shared) = self.join_or_begin(route, query) else {
            return Reply::refusal(StatusCode::TOO_MANY_REQUESTS, "too many reads at once");
        };
        let _ = timeout(PENDING_AFTER, shared.wait_for(Option::is_some)).await;
        let ended = shared.borrow().clone();
        match ended {
            Some((reply, _)) => reply,
            None => {
                Reply { status: StatusCode::ACCEPTED, ..Reply::document("Pending", &json!({})) }
            }
        }
    }

    fn join_or_begin(self: &Rc<Self>, route: String, query: String) -> Option<Shared> {
        let mut all = self.shared.borrow_mut();
        let is_full = all.len() >= SHARED_MAX;
        all.retain(|_, it| {
            let expiry = it.borrow().as_ref().map(|(_, expiry)| *expiry);
            match expiry {
                Some(Some(expiry)) => Instant::now() < expiry,
                Some(None) => !is_full,
                // A read that panicked has dropped its sender.
                None => it.has_changed().is_ok(),
            }
        });
        let key = (route.clone(), query.clone());
        if all.len() >= SHARED_MAX || all.contains_key(&key) {
            return all.get(&key).cloned();
        }
        let (api, (done, shared)) = (self.clone(), watch::channel(None));
        self.spawn(async move {
            let reply = api.read(&route, &query).await.unwrap_or_else(|it| Reply::failure(&it));
            let interval = api.collector.interval();
            let lasts = match (route.as_str(), query.as_str(), reply.status.is_success()) {
                ("History", "span=day", true) => interval * DAY_SHARED,
                ("History", _, true) => interval * HOUR_SHARED,
                (_, "", _) => interval / 2,
                _ => SHARED_BRIEFLY,
            };
            let expiry = (reply.status != StatusCode::FORBIDDEN).then(|| Instant::now() + lasts);
            done.send_replace(Some((reply, expiry)));
        });
        all.insert(key, shared.clone());
        Some(shared)
    }

    async fn read(&self, route: &str, query: &str) -> Result<Reply, Failure> {
        let read = READS.iter().find(|read| read.kind == route);
        if read.is_none_or(|read| read.needs_nodes) {
            self.collector.refresh().await;
        }
        if route == "Diagnosis"
            && let Some(reply) = self.diagnosis().await
        {
            return Ok(reply);
        }
        match (route, query, read) {
            (_, _, Some(read)) => {
                let output = Output::capturing(Format::Json);
                let result = self.run(read, query, &output).await;
                Ok(Reply::printed(result, &output))
            }
            ("Console", "", None) => Ok(self.about()),
            ("LagList", "", None) => {
                Ok(Reply::document("LagList", &json!({"items": self.collector.lags()})))
            }
            ("IndexList", _, None) => self.indexes(query).await,
            ("NodeStatus", _, None) => self.node_status(query),
            ("History", "span=hour" | "span=day", None) => self.history(query == "span=day").await,
            _ => Err(Failure::new(Exit::NotFound, format!("there is no read {route}?{query}"))),
        }
    }

    async fn run(&self, read: &Read, query: &str, output: &Output) -> Result<(), Failure> {
        let words = read.command_line(query)?;
        let matches = self.parser.borrow_mut().try_get_matches_from_mut(words);
        let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
        let cli = cli.map_err(|error| Failure::usage(error.to_string()))?;
        self.collector.pinned.clone().run(dispatch::run(cli.command, &self.global, output)).await
    }

    fn about(&self) -> Reply {
        let target = &self.collector.pinned.target;
        let about = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "context": target.context,
            "endpoints": target.endpoints,
            "flags": connection_flags(target, &self.global),
            "keyspace": target.keyspace,
            "demo": self.remote.is_some(),
            "intervalMs": self.collector.interval().as_millis() as u64,
            "nodes": self.collector.contacts(),
        });
        Reply::document("Console", &about)
    }

    /// Asks only the node that hears most, because it asks all others. `coracle doctor`, which asks
    /// every node, takes over without its answer, or if a region may have its own side of a cut.
    async fn diagnosis(&self) -> Option<Reply> {
        let (_, address) = self.collector.answering().into_iter().next()?;
        let admin = self.collector.pinned.client.admin().diagnosis();
        let diagnosis = timeout(NODE_TIMEOUT, admin.diagnose(&address)).await.ok()?.ok()?;
        let view = DiagnosisView::of(&diagnosis, &self.global);
        let misses_region = diagnosis.findings.iter().any(|it| it.problem == "region_down");
        (diagnosis.shards > 0 && !misses_region).then(|| Reply::document("Diagnosis", &view))
    }

    /// Lists a keyspace's indexes. `coracle index ls` also counts the keys that each leaves out,
    /// which is too costly to poll.
    async fn indexes(&self, query: &str) -> Result<Reply, Failure> {
        let keyspace = query.strip_prefix("keyspace=").unwrap_or(query);
        check_keyspace_name(keyspace).map_err(|error| Failure::usage(error.to_string()))?;
        let listed = self.collector.pinned.client.admin().indexes(keyspace).await;
        let listed = listed.map_err(|error| Failure::call("list the indexes", &error))?;
        let view = |index: IndexInfo| {
            json!({
                "name": index.name,
                "fields": index.fields,
                "match": index.matching,
                "filled": index.filled,
                "shards": index.shards,
                "shardsFilled": index.shards_filled,
                "keysRead": index.keys_read,
            })
        };
        let items: Vec<_> = listed.into_iter().map(view).collect();
        Ok(Reply::document("IndexList", &json!({"items": items})))
    }

    fn node_status(&self, query: &str) -> Result<Reply, Failure> {
        let node =
            parse_node(query.strip_prefix("node=").unwrap_or(query)).map_err(Failure::usage)?;
        let answers = self.collector.pinned.answers();
        match answers.nodes.get(&node).and_then(|it| it.status.as_ref()) {
            Some(Ok(status)) => Ok(Reply::document("NodeStatus", &wire_json::status(status))),
            Some(Err(error)) => Err(Failure::call(format!("read the status of n{node}"), error)),
            None => Err(Failure::new(Exit::Unreachable, format!("n{node} does not answer"))),
        }
    }

    async fn history(&self, is_day: bool) -> Result<Reply, Failure> {
        // Without a map there are no members, which must not look like an empty history.
        self.collector.pinned.answers().maps()?;
        let admin = &self.collector.pinned.client.admin().diagnosis();
        let asked = self.collector.answering().into_iter().map(|(id, address)| async move {
            (id, timeout(NODE_TIMEOUT, admin.wire_history(&address, is_day)).await.ok())
        });
        let mut received: BTreeMap<_, _> = join_all(asked).await.into_iter().collect();
        let mut answers: Vec<history::Answer> = Vec::new();
        for (id, _) in self.collector.members() {
            let status_error =
                || self.collector.pinned.answers().nodes.get(&id)?.status.clone()?.err();
            let answer = match received.remove(&id).flatten().or_else(|| status_error().map(Err)) {
                Some(Ok(history)) => Ok(history),
                Some(Err(error)) if is_refusal(&error) => {
                    return Err(Failure::call(format!("read the history of n{id}"), &error));
                }
                _ => Err("down"),
            };
            answers.push((id.0, answer));
        }
        let mut histories = self.histories.borrow_mut();
        let kept = &mut histories[usize::from(is_day)];
        let view = history::view(&answers, kept, is_day);
        kept.retain(|id, _| answers.iter().any(|(member, _)| member == id));
        kept.extend(answers.into_iter().filter_map(|(id, answer)| Some((id, answer.ok()?))));
        Ok(Reply::document("History", &view))
    }

    /// Streams the lines of `coracle watch -o jsonl`, and last its failure. The command waits while
    /// the browser does not read, and ends when that disconnects.
    fn watch(self: Rc<Self>, query: String) -> Response {
        let (lines, mut received) = mpsc::channel::<Bytes>(1);
        let api = self.clone();
        self.spawn(async move {
            let output = Output::capturing(Format::Jsonl);
            let mut command = Box::pin(api.run(&WATCH, &query, &output));
            while !lines.is_closed() {
                let ended = timeout(WATCH_FLUSH, &mut command).await;
                let mut chunk = output.take_captured();
                if let Ok(Err(failure)) = &ended {
                    chunk.extend_from_slice(&Reply::failure(failure).body);
                }
                if !chunk.is_empty() {
                    // The loop's condition notices a failure.
                    let _ = lines.send(chunk.into()).await;
                }
                if ended.is_ok() {
                    break;
                }
            }
        });
        let chunks = futures_util::stream::poll_fn(move |context| {
            received.poll_recv(context).map(|chunk| chunk.map(Ok::<Bytes, !>))
        });
        response(StatusCode::OK, "application/x-ndjson", Body::from_stream(chunks))
    }
}

/// Returns the flags with which a command reaches the same cluster as the same caller. All
/// endpoints are named, because any one may be down.
pub(crate) fn connection_flags(target: &Target, global: &Global) -> Vec<(&'static str, String)> {
    // A pipe such as `<(vault read …)` belongs to this process.
    let file = |path: &Path| match path.starts_with("/dev/fd") || path.starts_with("/proc/self") {
        true => "FILE".to_owned(),
        false => path.display().to_string(),
    };
    let flags = [
        ("--context", target.context.clone()),
        ("--endpoints", target.context.is_none().then(|| target.endpoints.join(","))),
        ("--credentials", global.credentials.as_deref().map(file)),
        ("--token-file", global.token_file.as_deref().map(file)),
        ("--node-name", global.node_name.clone()),
    ];
    flags.into_iter().filter_map(|(flag, value)| Some((flag, value?))).collect()
}

/// Sends the demo a command, and returns its state afterwards.
async fn act(remote: &Remote, route: &str, query: &str) -> Result<Reply, Failure> {
    let node = (!query.is_empty()).then(|| query.strip_prefix("node=").unwrap_or(query));
    let node = node.map(parse_node).transpose().map_err(Failure::usage)?;
    let command = match route {
        // A second click would find another leader, and take the quorum.
        "demo/kill" if node.is_none() && remote.has_fault() => {
            return Err(Failure::usage("a node is broken already: restore it, or name another"));
        }
        "demo/kill" => Command::Kill(node),
        "demo/pause" => Command::Pause(node),
        "demo/isolate" => Command::Partition(node),
        "demo/restore" => Command::Restore(node),
        "demo/add" => Command::Add,
        "demo/hot" => Command::Hot,
        _ => return Err(Failure::new(Exit::NotFound, format!("the demo has no route {route}"))),
    };
    remote.send(command).await?;
    Ok(Reply::document("Demo", &remote.state()))
}
