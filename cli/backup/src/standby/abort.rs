//! Implements `coracle standby abort`. It ends the attempt in the standby before it reopens the
//! primary, so the two never both serve.

use coracle_cli_base::args::{AbortArgs, Global};
use coracle_cli_base::context::client;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::prompt;
use coracle_proto::v1::ClusterRole;
use coracle_proto::v1::change_standby_request::Step;
use serde::Serialize;

use super::connect_primary;
use super::decide::{attempts, check_pair, is_promoted, record_of, require_standby};
use super::stop::{change, state_of};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AbortView {
    /// `notNeeded`, `planned` or `aborted`.
    state: &'static str,
    ends_promotion: bool,
    reopens_primary: bool,
}

/// Runs `coracle standby abort`.
pub(super) async fn run(args: &AbortArgs, global: &Global, output: &Output) -> Result<(), Failure> {
    let (mut standby, mut primary) = (None, None);
    if !args.force {
        let (_, client) = client(global).await?;
        standby = Some((state_of(&client).await?, client));
    }
    if let Some(from) = &args.from {
        let (target, client) = connect_primary(from, global).await?;
        primary = Some((state_of(&client).await?, client, target));
    }
    let states = (standby.as_ref().map(|it| &it.0), primary.as_ref().map(|it| &it.0));
    if let Some(standby) = states.0.filter(|it| !is_promoted(it)) {
        require_standby(standby)?;
        states.1.map_or(Ok(()), |primary| check_pair(standby, primary))?;
    }
    let attempts = attempts(states.0, states.1)?;
    let mut view = AbortView {
        state: if attempts.is_empty() { "notNeeded" } else { "planned" },
        ends_promotion: states.0.is_some_and(|it| record_of(it).attempt != 0),
        reopens_primary: states.1.is_some_and(|it| it.role() == ClusterRole::Retired),
    };
    if primary.is_none() {
        output.note("if the primary has retired, reopen it: coracle standby abort --from PRIMARY");
    }
    if args.dry_run || attempts.is_empty() {
        return output.item("StandbyAbort", &view, || view.text());
    }
    if let Some((state, _, target)) = primary.as_ref().filter(|_| args.force) {
        let what =
            "if a promoted standby or a recovered cluster runs or returns, both accept writes";
        let confirmed = args.yes_i_mean.as_deref();
        prompt::confirm_cluster(target, &state.cluster_id, what, confirmed, output).await?;
    }
    if let Some((_, client)) = &standby {
        for attempt in &attempts {
            change(client, "end the promotion", 0, Step::Abort(*attempt)).await?;
        }
    }
    if let Some((state, client, _)) = &primary {
        // A retired primary refuses other attempts until its own has reopened it.
        let own = record_of(state).retirement.filter(|it| !it.superseded).map(|it| it.attempt);
        let others = attempts.iter().copied().filter(|it| Some(*it) != own);
        for attempt in own.into_iter().chain(others) {
            change(client, "reopen the primary", 0, Step::Reopen(attempt)).await?;
        }
    }
    view.state = "aborted";
    output.item("StandbyAbort", &view, || view.text())
}

impl AbortView {
    fn text(&self) -> String {
        let effect = match (self.ends_promotion, self.reopens_primary) {
            (true, true) => "the standby follows again, and the primary serves again",
            (true, false) => "the standby follows again",
            (false, true) => "the primary serves again",
            (false, false) => return "no promotion is under way".to_owned(),
        };
        match self.state {
            "planned" => format!("nothing was changed; without --dry-run, {effect}"),
            _ => format!("aborted: {effect}"),
        }
    }
}
