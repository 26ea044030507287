//! Holds the client of every language to the rules in `proto/README.md`, and prints the table of
//! rules by language.
//!
//! A rule's case is a function with its name. It opens clients in a language's driver, which reach
//! the nodes through a `relay` of the case's own, and scripts that relay. They share the nodes.
//!
//! Cases count and order calls, and wait without a tight limit. But a client that stalls for a
//! second rightly repeats an attempt, or replaces a connection. So each driver also writes all the
//! time, and a case that fails while such a write is late runs again after the others.

mod relay;
mod case;
mod credentials;
mod retries;
mod attempts;
mod streams;
mod transactions;
mod connections;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use coracle_client::admin::NewKeyspace;
use coracle_client::{EntityRule, Keyspace};
use futures_util::future::{LocalBoxFuture, join_all, try_join_all};
use futures_util::{StreamExt, stream};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use crate::cluster::process::Cluster;
use crate::cluster::proxy::dial;
use crate::testbed::Testbed;
use crate::testbed::driver::{Driver, Mode};
use case::{ANY_PORT, Case, Checked, KEYSPACE, QUEUE, Stop, merged, put};
use relay::{Call, Relay};

/// Cases that one language runs at once. Most of them only wait.
const CASES_AT_ONCE: usize = 5;

/// Time after which a case fails; three times what the longest needs.
const CASE_DEADLINE: Duration = Duration::from_secs(100);

/// Duration of a write that shows a stall, and the pause between such writes. Together they are
/// less than the second after which a client acts on silence.
const STALL: Duration = Duration::from_millis(500);
const STALL_PAUSE: Duration = Duration::from_millis(400);

/// Runs of a case that keeps failing during stalls. The last failure stands.
const RUNS_MAX: usize = 3;

/// A rule of a client.
pub(super) struct Rule {
    /// The name with underscores.
    name: &'static str,
    case: Option<for<'a> fn(&'a Case) -> LocalBoxFuture<'a, Checked>>,
    pace: Pace,
}

/// When a case runs. The greatest begins first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum Pace {
    /// It computes so much that it would stall other cases, so it runs after them.
    Heavy,
    Short,
    /// It waits for 5 s or more.
    Long,
}

macro_rules! rule {
    ($module:ident::$name:ident) => {
        rule!($module::$name, Short)
    };
    ($module:ident::$name:ident, $pace:ident) => {
        Rule {
            name: stringify!($name),
            case: Some(|case| Box::pin($module::$name(case))),
            pace: Pace::$pace,
        }
    };
    ($name:ident has no case) => {
        Rule { name: stringify!($name), case: None, pace: Pace::Short }
    };
}

/// The rules, in the order of `proto/README.md`.
const RULES: &[Rule] = &[
    rule!(credentials::token_needs_tls),
    rule!(credentials::node_name),
    rule!(credentials::follow_files, Long),
    rule!(credentials::renew_on_refusal),
    rule!(credentials::keep_usable),
    rule!(credentials::pipe_once),
    rule!(credentials::three_refusals),
    rule!(retries::one_id),
    rule!(credentials::id_secret),
    rule!(retries::id_per_shard),
    rule!(retries::doubt_stays),
    rule!(retries::fresh_id),
    rule!(retries::other_node),
    rule!(retries::backoff, Long),
    rule!(retries::named_delay),
    rule!(retries::stay_with_leader),
    rule!(retries::retry_budget, Heavy),
    rule!(retries::second_opinion),
    rule!(retries::call_deadline, Long),
    rule!(retries::slow_is_not_dead),
    rule!(retries::distance, Long),
    rule!(retries::last_cause),
    rule!(transactions::room_to_commit),
    rule!(attempts::moving_work, Long),
    rule!(attempts::silent_stream),
    rule!(attempts::skipped_answer),
    rule!(attempts::node_window),
    rule!(attempts::stalled_shard),
    rule!(streams::stream_room, Heavy),
    rule!(streams::scan_resumes),
    rule!(streams::watch_opens),
    rule!(streams::watch_waits, Long),
    rule!(streams::watch_resumes, Long),
    rule!(streams::watch_moves, Long),
    rule!(transactions::queue_is_home),
    rule!(transactions::conflict_key),
    rule!(transactions::abort_cause),
    rule!(transactions::reads_first),
    rule!(transactions::commit_once),
    rule!(transactions::transaction_deadline, Long),
    rule!(transactions::patient_reads),
    rule!(transactions::open_read),
    rule!(transactions::run_pause),
    rule!(transactions::commit_turns),
    rule!(transactions::turn_limit),
    rule!(transactions::waiters_read),
    rule!(transactions::lock_turns),
    rule!(transactions::log_lost_lock),
    rule!(transactions::cluster_time),
    rule!(after_suspension has no case),
    rule!(two_clocks has no case),
    rule!(transactions::lock_margin, Long),
    rule!(connections::resolve_each_time),
    rule!(connections::any_address),
    rule!(connections::no_web_proxy),
    rule!(connections::seed_as_gateway),
    rule!(connections::silent_connection),
    rule!(connections::idle_wait, Long),
    rule!(connections::own_cluster, Long),
    rule!(streams::switch_ends_streams),
    rule!(knows_rings has no case),
    rule!(stay_in_ring has no case),
    rule!(one_ring has no case),
    rule!(ring_queues has no case),
    rule!(ring_apart has no case),
];

/// What all cases share.
struct Suite {
    nodes: Vec<(String, Channel)>,
    cluster_id: String,
    direct: Keyspace,
}

/// The driver of one language.
struct Language<'a> {
    suite: &'a Suite,
    mode: Mode,
    driver: Driver,
    /// Its standard error, where the cases cause many warnings.
    log: NamedTempFile,
    /// The number of background writes that have stalled, which makes a failed case run again.
    stalls: Cell<u64>,
}

/// The cell of each rule in the table.
type Column = BTreeMap<&'static str, &'static str>;

impl Rule {
    fn name(&self) -> String {
        self.name.replace('_', "-")
    }
}

/// Returns the rules with these names, or all if there are none.
pub(super) fn choose(names: &[String]) -> Result<Vec<&'static Rule>, String> {
    let find = |name: &String| {
        let rule = RULES.iter().find(|rule| rule.name() == *name);
        rule.ok_or_else(|| format!("no rule {name:?}: proto/README.md lists them"))
    };
    if names.is_empty() { Ok(RULES.iter().collect()) } else { names.iter().map(find).collect() }
}

/// Runs the cases in each language, and prints the table. A failed case is a violation.
pub(super) async fn check(
    testbed: &mut Testbed,
    modes: &[Mode],
    rules: &[&Rule],
) -> Result<(), String> {
    let suite = Suite::prepare(&testbed.cluster).await?;
    let columns = try_join_all(modes.iter().map(|mode| suite.check(*mode, rules))).await?;
    let print = |first: &str, cells: Vec<&str>| {
        let cells: Vec<String> = cells.iter().map(|cell| format!("{cell:9}")).collect();
        println!("{first:22}{}", cells.concat().trim_end());
    };
    print("rule", modes.iter().map(|mode| mode.name().trim_end_matches("-asyncio")).collect());
    for rule in rules {
        print(&rule.name(), columns.iter().map(|column| column[rule.name]).collect());
    }
    let count = |cell| columns.iter().flat_map(Column::values).filter(|it| **it == cell).count();
    let [passed, failed, skipped] = ["pass", "FAIL", "skipped"].map(count);
    let counts = format!("{passed} cases passed, {failed} failed and {skipped} skipped");
    testbed.require(&format!("the clients follow the rules: {counts}"), failed == 0);
    Ok(())
}

impl Suite {
    async fn prepare(cluster: &Cluster) -> Result<Suite, String> {
        let client = cluster.client();
        let prepared = async {
            let entity_rule = EntityRule::Delimiter(b'/');
            let keyspace = NewKeyspace { entity_rule, ..NewKeyspace::new(KEYSPACE) };
            client.admin().create_keyspace(keyspace).await?;
            client.queue(QUEUE).create().await?;
            client.admin().map().await
        };
        let map = prepared.await.map_err(|error| format!("prepare the rules' cases: {error}"))?;
        let nodes = cluster.addresses().into_iter().map(|node| dial(&node).map(|it| (node, it)));
        let nodes = nodes.collect::<Result<_, _>>()?;
        Ok(Suite { nodes, cluster_id: map.cluster_id, direct: client.keyspace(KEYSPACE) })
    }

    async fn check(&self, mode: Mode, rules: &[&Rule]) -> Result<Column, String> {
        let relay = Relay::start(&self.nodes, ANY_PORT).await.map_err(|error| error.to_string())?;
        let failed = |error: std::io::Error| format!("the driver's log: {error}");
        let (log, mut wrapper) = (NamedTempFile::new().map_err(failed)?, Command::new("env"));
        wrapper.stderr(log.reopen().map_err(failed)?).env_remove("CORACLE_CLIENT_LOG");
        let driver = Driver::start_under(mode, &relay.address_map, wrapper)?;
        let language = Language { suite: self, mode, driver, log, stalls: Cell::new(0) };
        let column = tokio::select! {
            never = language.count_stalls() => never,
            column = language.run_all(rules) => column,
        };
        let Language { driver, log, .. } = language;
        let with_log = |why| format!("{why}\n{}", fs::read_to_string(&log).unwrap_or_default());
        driver.finish().await.map(|()| column).map_err(with_log)
    }
}

impl Language<'_> {
    /// Counts late writes. They pass through the driver, a relay, the nodes and their disks.
    async fn count_stalls(&self) -> ! {
        let pipe = self.driver.pipe();
        let write = merged(put(self.mode.name(), ""), json!({ "keyspace": KEYSPACE }));
        loop {
            let began = Instant::now();
            let _ = timeout(STALL, pipe.ask_json(write.clone())).await;
            self.stalls.set(self.stalls.get() + u64::from(began.elapsed() >= STALL));
            sleep(STALL_PAUSE).await;
        }
    }

    async fn run_all(&self, rules: &[&Rule]) -> Column {
        let mut rules = rules.to_vec();
        rules.sort_by_key(|rule| Reverse(rule.pace));
        let (light, heavy): (Vec<_>, Vec<_>) =
            rules.into_iter().partition(|it| it.pace > Pace::Heavy);
        let first = |rule| async move { (rule, self.run(rule, RUNS_MAX > 1).await) };
        let mut cells: Vec<_> =
            stream::iter(light).map(first).buffer_unordered(CASES_AT_ONCE).collect().await;
        cells.extend(stream::iter(heavy).then(first).collect::<Vec<_>>().await);
        let mut column = Column::new();
        for (rule, mut cell) in cells {
            for run in 2..=RUNS_MAX {
                if cell.is_none() {
                    cell = self.run(rule, run < RUNS_MAX).await;
                }
            }
            column.insert(rule.name, cell.expect("the last run has a result"));
        }
        column
    }

    /// Runs a case, and returns its cell; `None` if it is to run again.
    async fn run(&self, rule: &Rule, may_repeat: bool) -> Option<&'static str> {
        let Some(run) = rule.case else { return Some("no case") };
        let (name, stalls) = (format!("{}, {}", self.mode.name(), rule.name()), self.stalls.get());
        let checked = async {
            let case = self.new_case().await?;
            let checked = timeout(CASE_DEADLINE, run(&case)).await;
            case.relay.script(Call::pass);
            let clients = case.clients.lock().clone();
            join_all(clients.iter().map(|client| client.close())).await;
            checked.map_err(|_| format!("the case has not ended within {CASE_DEADLINE:?}"))?
        };
        let why = match checked.await {
            Ok(()) => return Some("pass"),
            Err(Stop::Skipped(why)) => {
                println!("skipped: {name}: {why}");
                return Some("skipped");
            }
            // The end of the driver says why.
            Err(Stop::Broken(_)) if self.driver.is_broken() => return Some("FAIL"),
            Err(Stop::Broken(why)) => why,
        };
        // A stall is counted only when it ends.
        sleep(STALL + STALL_PAUSE).await;
        if may_repeat && self.stalls.get() > stalls {
            println!("stalled, and to run again: {name}: {why}");
            return None;
        }
        println!("FAIL: {name}: {why}");
        Some("FAIL")
    }

    async fn new_case(&self) -> Checked<Case> {
        let Suite { nodes, cluster_id, direct } = self.suite;
        let pipe = self.driver.pipe();
        Ok(Case {
            mode: self.mode,
            nodes: nodes.clone(),
            cluster_id: cluster_id.clone(),
            relay: Relay::start(nodes, ANY_PORT).await?,
            direct: direct.clone(),
            dir: tempfile::tempdir()?,
            prefix: format!("{}-{}", self.mode.name(), pipe.number()),
            pipe,
            log: self.log.path().to_owned(),
            clients: Default::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const README: &str = include_str!("../../../../../proto/README.md");

    /// Returns the README from a heading to the next.
    fn section(heading: &str) -> &'static str {
        let (_, rest) = README.split_once(&format!("\n### {heading}\n")).expect("the heading");
        rest.split_once("\n#").map_or(rest, |(section, _)| section)
    }

    #[test]
    fn the_readme_lists_the_same_rules() {
        let rows = section("Rules of a client").lines().filter_map(|line| line.strip_prefix("| `"));
        let listed: Vec<&str> = rows.filter_map(|row| row.split('`').next()).collect();
        assert_eq!(listed, RULES.iter().map(Rule::name).collect::<Vec<_>>());
    }

    #[test]
    fn the_readme_names_exactly_the_rules_without_a_case() {
        let mut paragraphs = section("Checking a client").split("\n\n");
        let excuse = paragraphs.find(|it| it.contains("no case")).unwrap_or_default();
        for rule in RULES {
            let is_named = excuse.contains(&format!("`{}`", rule.name()));
            assert_eq!(is_named, rule.case.is_none(), "{}", rule.name);
        }
    }
}
