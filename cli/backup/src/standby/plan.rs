//! Finds out what following or a promotion would import and lose, and formats that.

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::State;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::count_of;
use coracle_cli_base::quote::printable;
use coracle_client::Client;
use coracle_proto::v1;
use serde::Serialize;

use super::decide::{self, FollowerPosition, STOPPED, time_of};
use super::origin::Origin;
use super::stop::Stop;
use super::stored;
use super::sweep::{LOST_UNMARKED, lost_unmarked};

/// What follows if a promotion cannot put its marker.
pub(super) const NO_MARKER: &str = "without successor.crb, neither the old primary nor another \
    standby learns of the promotion, and two clusters may accept writes: keep them stopped";

/// What a command will do. Versions are strings, as in the status.
#[derive(Debug, Default, Serialize)]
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
    /// Whether the bucket shows that obstacle now. Otherwise it may have been repaired.
    #[serde(skip)]
    pub(super) is_blocked: bool,
    /// The time of a base that the import does not reach, although it is complete.
    newer_base_at: Option<String>,
    /// Why the standby is outdated, if the operator has accepted that.
    outdated: Option<String>,
    /// Why the bucket is not used.
    bucket_gone: Option<String>,
    /// The keyspaces whose keys a promotion loses.
    without: Vec<String>,
    /// The indexes that a promotion fills again, as `KEYSPACE/INDEX`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    indexes: Vec<String>,
    /// The version that the import reaches, and its state, which is empty if it is damaged.
    #[serde(skip)]
    pub(super) end: (u64, State),
    /// The version of the last base that the standby will have imported.
    #[serde(skip)]
    pub(super) last_base: u64,
    /// The subscriptions whose cursors are before that base; `None` if they are unknown.
    pub(super) subscriptions_with_gap: Option<Vec<String>>,
}

impl Plan {
    /// Lists the bucket. Damage within changes shows only if a follower has met it. Refuses an
    /// outdated standby, unless the operator `accepts` it.
    pub(super) async fn read(
        action: &'static str,
        origin: &Origin,
        standby: &v1::StandbyState,
        accepts: bool,
    ) -> Result<Plan, Stop> {
        let record = decide::record_of(standby);
        let (position, bases) = (FollowerPosition::of(&record)?, origin.bases().await?);
        let route = origin.route(&standby.cluster_id, &position, accepts).await?;
        let bases = route.select(bases);
        let reported = record.message.strip_prefix(STOPPED);
        let mut reported =
            reported.filter(|it| !record.outdated.starts_with(it)).map(str::to_owned);
        if record.outdated == LOST_UNMARKED {
            return Err(lost_unmarked());
        }
        let mut chain = None;
        if position.base != 0 && position.importing.is_none() {
            chain = Some(route.chain(origin, &position).await?);
        }
        let is_enough = chain
            .as_ref()
            .is_some_and(|it| it.hole.is_none() && !decide::is_outrun(it.end, &bases))
            && reported.is_none()
            && route.end_of(&position.series).is_none();
        let base = position.next_base(&bases, false).filter(|_| !is_enough);
        if let Some(base) = base {
            // A new base leads past it. If the plan named it, a failover would accept any other.
            reported = reported.filter(|_| position.importing.is_some());
            let series = origin.series(&base.series);
            chain = Some(series.chain(base.version, u64::MAX).await?);
        }
        let Some(chain) = chain else {
            return Err(Stop::gap("the backup has no complete base to import"));
        };
        let series = base.map_or(&position.series, |it| &it.series);
        let mut listed = chain.hole.as_ref().map(ToString::to_string).or(route.end_of(series));
        let state = match (chain.links.last(), base) {
            (Some(name), _) => origin.state(series, *name).await,
            (None, Some(base)) => origin.base_state(&base.folder).await,
            (None, None) => origin.state_at(&position).await,
        };
        let state = match state {
            // A promotion checks the state again at the version that it reaches.
            Err(Stop::Blocked(failure)) => {
                listed.get_or_insert(failure.what);
                State::default()
            }
            result => result?,
        };
        let is_newer = |it: &&BaseName| it.complete && it.version > chain.end;
        let newer_base = bases.iter().rfind(is_newer).filter(|_| action == "failover");
        Ok(Plan {
            base_at: base.map(|it| time_of(it.version)),
            deltas: chain.links.len(),
            is_blocked: listed.is_some(),
            obstacle: listed.or(reported),
            newer_base_at: newer_base.map(|it| time_of(it.version)),
            outdated: route.outdated,
            last_base: base.map_or(position.base, |it| it.version),
            ..Plan::new(action, standby, &position, (chain.end, state))
        })
    }

    /// Plans to open the standby as it is, because the bucket is `gone`. Refuses an outdated
    /// standby, unless the operator `accepts` it.
    pub(super) async fn without_bucket(
        action: &'static str,
        gone: &str,
        (client, standby): (&Client, &v1::StandbyState),
        accepts: bool,
    ) -> Result<Plan, Stop> {
        let record = decide::record_of(standby);
        let position = FollowerPosition::of(&record)?;
        let state = stored::load(client, &position).await?;
        let outdated = Some(record.outdated).filter(|why| !why.is_empty());
        if let Some(why) = outdated.as_ref().filter(|_| !accepts) {
            let next = "if that cluster and its backup are lost too, pass --accept-outdated";
            return Err(Stop::Outdated(Failure::new(Exit::Unhealthy, printable(why)).next(next)));
        }
        let plan = Plan::new(action, standby, &position, (position.applied, state));
        Ok(Plan { outdated, bucket_gone: Some(gone.to_owned()), ..plan })
    }

    fn new(
        action: &'static str,
        standby: &v1::StandbyState,
        position: &FollowerPosition,
        end: (u64, State),
    ) -> Plan {
        Plan {
            action,
            cluster_id: standby.cluster_id.clone(),
            standby_of: standby.standby_of.clone(),
            applied_at: (position.applied != 0).then(|| time_of(position.applied)),
            reaches: end.0.to_string(),
            reaches_at: time_of(end.0),
            without: decide::lossy(&end.1),
            indexes: decide::index_names(&end.1.keyspaces),
            end,
            last_base: position.base,
            ..Plan::default()
        }
    }

    /// Returns what the operator confirms.
    pub(super) fn warning(&self) -> &'static str {
        match self.action {
            _ if self.outdated.is_some() => {
                "this loses all writes since another standby or a recovery took over, and cannot \
                 be undone"
            }
            _ if self.bucket_gone.is_some() => {
                "this loses all writes that the standby lacks, does not stop the old primary, and \
                 cannot be undone"
            }
            "failover" => "this loses the primary's latest writes, and cannot be undone",
            _ => "this retires the primary, and makes the standby serve its clients",
        }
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
        lines.extend(self.newer_base_at.as_ref().map(|at| {
            format!("leaves out  the newer base of {at}, which only coracle restore would give")
        }));
        lines.extend(self.outdated.as_ref().map(|why| {
            format!("outdated    {why}; coracle restore of that cluster's backup gives its writes")
        }));
        if let Some(why) = &self.bucket_gone {
            lines.push(format!("no bucket   {why}"));
            lines.push(format!("no marker   {NO_MARKER}"));
        }
        if !self.without.is_empty() {
            lines.push(format!("lacks       all keys of {}", self.without.join(", ")));
        }
        if !self.indexes.is_empty() && *action != "follow" {
            let names = self.indexes.join(", ");
            lines.push(format!("indexes     refuse queries until they are filled again: {names}"));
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
