//! Finds out what following or a promotion would import and lose, and formats that.

use std::time::Duration;

use coracle_backup::delta::{DeltaName, State};
use coracle_client::Client;
use coracle_proto::v1;
use serde::Serialize;

use crate::output::count_of;
use crate::quote::printable;

use super::decide::{self, Position, STOPPED, time_of};
use super::follower::Origin;
use super::stop::{Stop, fetch};

/// Time to list the primary's subscriptions. One that has retired already never answers.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// What a command will do. Versions are strings, as in the status.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    /// `follow`, `switchover` or `failover`.
    action: &'static str,
    cluster_id: String,
    standby_of: String,
    /// The time up to which the standby has all changes.
    applied_at: Option<String>,
    /// The time of the base to import first.
    base_at: Option<String>,
    /// The number of deltas to import.
    deltas: usize,
    /// The version that they reach.
    reaches: String,
    reaches_at: String,
    /// The damage or gap that is known to stop the import.
    pub(super) obstacle: Option<String>,
    /// The keyspaces whose keys a promotion loses.
    pub(super) without: Vec<String>,
    /// The version of the last base that the standby will have imported.
    #[serde(skip)]
    last_base: u64,
    /// The subscriptions whose cursors are before that base; `None` if they are unknown.
    subscriptions_with_gap: Option<Vec<String>>,
}

impl Plan {
    /// Lists the bucket. Damage within changes shows only if a follower has met it.
    pub(super) async fn read(
        action: &'static str,
        origin: &Origin,
        standby: &v1::StandbyState,
    ) -> Result<Plan, Stop> {
        let record = decide::record_of(standby);
        let (position, bases) = (Position::of(&record)?, origin.bases().await?);
        let newest_series = origin.newest_series().await?;
        let mut obstacle = record.message.strip_prefix(STOPPED).map(str::to_owned);
        let mut chain = None;
        if position.base != 0 && position.importing.is_none() {
            let series = origin.series(&position.series);
            chain = Some(fetch(|| series.chain(position.applied, u64::MAX)).await?);
        }
        let is_enough = chain
            .as_ref()
            .is_some_and(|it| it.hole.is_none() && !decide::is_outrun(it.end, &bases))
            && obstacle.is_none()
            && newest_series == position.series;
        let base = position.next_base(&bases, false).filter(|_| !is_enough);
        if let Some(base) = base {
            // A new base leads past it. If the plan named it, a failover would accept any other.
            obstacle = obstacle.filter(|_| position.importing.is_some());
            let series = origin.series(&base.series);
            chain = Some(fetch(|| series.chain(base.version, u64::MAX)).await?);
        }
        let Some(chain) = chain else {
            return Err(Stop::gap("the backup has no complete base to import"));
        };
        obstacle = chain.hole.as_ref().map(ToString::to_string).or(obstacle);
        let series = base.map_or(&position.series, |it| &it.series);
        let known = position.delta.filter(|_| base.is_none());
        let known = known.map(|(from, to)| DeltaName { from, to });
        let state = match (chain.links.last().copied().or(known), base) {
            (Some(name), _) => origin.state(series, name).await,
            (None, Some(base)) => {
                origin.base(&base.folder).await.map(|it| decide::state_of_base(it.manifest()))
            }
            (None, None) => Ok(State::default()),
        };
        let without = match state {
            Ok(state) => decide::lossy(&state),
            // A promotion checks the keyspaces again at the version that it reaches.
            Err(Stop::Blocked(failure)) => {
                obstacle.get_or_insert(failure.what);
                Vec::new()
            }
            Err(stop) => return Err(stop),
        };
        Ok(Plan {
            action,
            cluster_id: standby.cluster_id.clone(),
            standby_of: standby.standby_of.clone(),
            applied_at: (position.applied != 0).then(|| time_of(position.applied)),
            base_at: base.map(|it| time_of(it.version)),
            deltas: chain.links.len(),
            reaches: chain.end.to_string(),
            reaches_at: time_of(chain.end),
            obstacle,
            without,
            last_base: base.map_or(position.base, |it| it.version),
            subscriptions_with_gap: None,
        })
    }

    /// Finds the subscriptions that would get a gap, because a base holds no changes.
    pub(super) async fn check_subscriptions(&mut self, primary: &Client) {
        let listed = tokio::time::timeout(LIST_TIMEOUT, primary.subscriptions()).await;
        self.subscriptions_with_gap = listed.ok().and_then(Result::ok).map(|all| {
            let behind = all.into_iter().filter(|it| it.acknowledged.0 < self.last_base);
            behind.map(|it| it.name).collect()
        });
    }

    pub(super) fn text(&self) -> String {
        let Plan { action, cluster_id, standby_of, deltas, reaches_at, .. } = self;
        let base = self.base_at.as_ref().map(|at| format!("the base of {at} and "));
        let deltas = count_of(*deltas as u64, "delta");
        let mut lines = vec![
            format!("{action:11} from cluster {standby_of} to cluster {cluster_id}"),
            format!("imported    {}", self.applied_at.as_deref().unwrap_or("nothing yet")),
            format!("to import   {}{deltas}, up to {reaches_at}", base.unwrap_or_default()),
        ];
        lines.extend(self.obstacle.as_ref().map(|it| format!("stops early {it}")));
        if !self.without.is_empty() {
            lines.push(format!("lacks       all keys of {}", self.without.join(", ")));
        }
        let base_at = time_of(self.last_base);
        match &self.subscriptions_with_gap {
            Some(names) if !names.is_empty() => lines.push(format!(
                "gap         for the subscriptions {}, unless they first pass {base_at}: see \
                 coracle subscription ls",
                names.join(", ")
            )),
            None if *action != "follow" => {
                lines.push(format!("gap         for any subscription that is before {base_at}"));
            }
            _ => {}
        }
        match *action {
            "switchover" => lines.push("pause       the primary stops serving for good".to_owned()),
            "failover" => lines.push("loses       all writes after the last import".to_owned()),
            _ => {}
        }
        lines.iter().map(|line| printable(line)).collect::<Vec<_>>().join("\n")
    }
}
