//! Implements `coracle standby status`, whose view is also the result of the other commands.

use std::time::Duration;

use coracle_backup::erasures::version_ms;
use coracle_cli_base::args::Global;
use coracle_cli_base::context::client;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Output, duration};
use coracle_cli_base::quote::printable;
use coracle_cli_base::world::now_ms;
use coracle_proto::v1::{self, ClusterRole};
use serde::Serialize;

use super::decide::{STOPPED, record_of, time_of};

/// Silence after which a follower counts as stopped. A running one reports every 5 s.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(20);

/// A cluster's role. Versions are strings, because they exceed the integers of JSON readers.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StandbyView {
    cluster_id: String,
    role: &'static str,
    pub(super) state: &'static str,
    standby_of: Option<String>,
    continues: Option<String>,
    successor: Option<String>,
    url: Option<String>,
    /// The version up to which it has all of the primary's changes.
    applied: Option<String>,
    applied_at: Option<String>,
    /// The age of `applied` on a standby. An idle primary writes a delta only every 20 s.
    behind_ms: Option<u64>,
    /// What the follower last reported, or why the standby is outdated.
    message: Option<String>,
}

/// Runs `coracle standby status`.
pub(super) async fn run(global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let state = client.admin().standby().await;
    show(&state.map_err(|error| Failure::call("read the cluster's role", &error))?, output)
}

/// Prints a cluster's role as a command's result.
pub(super) fn show(state: &v1::StandbyState, output: &Output) -> Result<(), Failure> {
    let view = StandbyView::of(state, now_ms());
    output.item("Standby", &view, || view.text())
}

impl StandbyView {
    pub(super) fn of(standby: &v1::StandbyState, now_ms: u64) -> StandbyView {
        let record = record_of(standby);
        let silence = Duration::from_millis(now_ms.saturating_sub(record.reported_ms));
        let is_superseded = record.retirement.as_ref().is_some_and(|it| it.superseded);
        let (role, state) = match standby.role() {
            ClusterRole::Primary => ("primary", "serving"),
            ClusterRole::Retired if is_superseded => ("retired", "superseded"),
            ClusterRole::Retired => ("retired", "switching"),
            ClusterRole::Standby if record.decided_ms != 0 => ("standby", "decided"),
            ClusterRole::Standby if record.attempt != 0 => ("standby", "promoting"),
            ClusterRole::Standby if !record.outdated.is_empty() => ("standby", "outdated"),
            ClusterRole::Standby if silence > SILENCE_MAX => ("standby", "unattended"),
            ClusterRole::Standby if record.message.starts_with(STOPPED) => ("standby", "stopped"),
            ClusterRole::Standby => ("standby", "following"),
        };
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let is_standby = standby.role() == ClusterRole::Standby;
        let applied = Some(record.applied).filter(|it| *it != 0);
        let behind_ms = applied.map(|it| now_ms.saturating_sub(version_ms(it)));
        StandbyView {
            cluster_id: standby.cluster_id.clone(),
            role,
            state,
            standby_of: text(&standby.standby_of).filter(|_| is_standby),
            continues: text(&standby.continues),
            successor: record.retirement.as_ref().map(|it| it.successor.clone()),
            url: text(&record.url).filter(|_| is_standby),
            applied: applied.map(|it| it.to_string()),
            applied_at: applied.map(time_of),
            behind_ms: behind_ms.filter(|_| is_standby),
            message: text(&record.outdated).or(text(&record.message)).filter(|_| is_standby),
        }
    }

    fn text(&self) -> String {
        let applied = self.applied.as_ref().zip(self.applied_at.as_ref());
        let next = match self.state {
            "unattended" => Some("no follower runs: coracle standby follow URL"),
            "promoting" | "switching" => {
                Some("repeat coracle standby promote, or coracle standby abort --from PRIMARY")
            }
            "outdated" => {
                Some("it gets no more writes: see An outdated standby in docs/standby.md")
            }
            "superseded" if self.successor.as_ref() == Some(&self.cluster_id) => Some(
                "a recovery has replaced these nodes: keep them stopped, and wipe them; if \
                 it was a mistake, see Reopen a retired cluster in docs/standby.md",
            ),
            "superseded" => {
                Some("if that was a mistake, see Reopen a retired cluster in docs/standby.md")
            }
            "decided" => Some("repeat coracle standby promote"),
            _ => None,
        };
        let rows = [
            ("cluster", Some(self.cluster_id.clone())),
            ("role", Some(format!("{} ({})", self.role, self.state))),
            ("primary", self.standby_of.clone()),
            ("continues", self.continues.clone()),
            ("successor", self.successor.clone()),
            ("backup", self.url.clone()),
            ("imported", applied.map(|(version, at)| format!("up to {at}, version {version}"))),
            ("behind", self.behind_ms.map(|ms| duration(Duration::from_millis(ms)))),
            ("follower", self.message.clone()),
            ("next", next.map(str::to_owned)),
        ];
        let line = |(name, value): (&str, Option<String>)| {
            value.map(|value| format!("{name:10} {}", printable(&value)))
        };
        rows.into_iter().filter_map(line).collect::<Vec<_>>().join("\n")
    }
}
