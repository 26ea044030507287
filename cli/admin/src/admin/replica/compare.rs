//! Implements `coracle replica compare` and `coracle replica rebuild`.

use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Column, Output, bytes, plural};
use coracle_cli_base::prompt;
use coracle_cli_base::quote::printable;
use coracle_client::admin::{ComparedReplica, Rebuild, Verdict};
use coracle_client::{Client, NodeId, ShardId};
use coracle_proto::shard_map::META_SHARD;
use serde::Serialize;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RebuildView<'a> {
    #[serde(flatten)]
    plan: &'a Rebuild,
    dry_run: bool,
}

const COLUMNS: &[Column<ComparedReplica>] = &[
    Column::number("SHARD", |it| it.shard.to_string()),
    Column::text("NODE", |it| format!("n{}", it.node)),
    Column::number(
        "KEYS",
        |it| if it.skipped.is_some() { "-".to_owned() } else { it.keys.to_string() },
    ),
    Column::text("RESULT", result_text),
];

/// Compares the replicas of one shard, or of all in turn.
pub(super) async fn compare(
    client: &Client,
    shard: Option<ShardId>,
    output: &Output,
) -> Result<(), Failure> {
    let admin = client.admin();
    let (mut compared, mut done) = (Vec::new(), Vec::new());
    let mut progress = output.progress();
    let result = loop {
        // The map is read each time, because shards may split and merge meanwhile.
        let shards = match shard {
            Some(shard) => vec![shard],
            None => match data_shards(client).await {
                Ok(shards) => shards,
                Err(failure) => break Err(failure),
            },
        };
        let Some(next) = shards.iter().copied().find(|id| !done.contains(id)) else { break Ok(()) };
        progress
            .update(|| format!("comparing shard {next}: {} of {} done", done.len(), shards.len()));
        done.push(next);
        match admin.compare_replicas(next).await {
            Ok(replicas) => compared.extend(replicas),
            Err(error) => {
                let is_merged = shard.is_none()
                    && data_shards(client).await.is_ok_and(|shards| !shards.contains(&next));
                if !is_merged {
                    break Err(Failure::call(format!("compare shard {next}"), &error));
                }
            }
        }
    };
    progress.clear();
    if !compared.is_empty() {
        output.list("ComparedReplicaList", COLUMNS, &compared)?;
    }
    result.and_then(|()| check(&compared))
}

async fn data_shards(client: &Client) -> Result<Vec<ShardId>, Failure> {
    let map = client.admin().map().await;
    let map = map.map_err(|error| Failure::call("read the shard map", &error))?;
    let mut shards: Vec<ShardId> = map.shards.iter().map(|shard| shard.id).collect();
    shards.retain(|id| *id != META_SHARD);
    shards.sort();
    Ok(shards)
}

/// Fails unless all replicas were compared and are equal.
fn check(compared: &[ComparedReplica]) -> Result<(), Failure> {
    let with = |verdict: Verdict| compared.iter().find(|it| it.verdict == verdict);
    let skipped = compared.iter().filter(|it| it.skipped.is_some()).count();
    let (what, next) = if let Some(ComparedReplica { shard, node, .. }) = with(Verdict::Differs) {
        let what = format!("the replica of shard {shard} on n{node} differs from two others");
        (what, format!("coracle support, then coracle replica rebuild {shard} n{node}"))
    } else if let Some(ComparedReplica { shard, .. }) = with(Verdict::Disputed) {
        let what = format!("the replicas of shard {shard} differ, and too few of them agree");
        (what, "coracle doctor --explain replicas_differ".to_owned())
    } else if skipped > 0 {
        let what = format!("{} not compared", plural(skipped, "replica was", "replicas were"));
        (what, "remove the cause in the table, and run the command again".to_owned())
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::Unhealthy, what).next(next))
}

fn result_text(replica: &ComparedReplica) -> String {
    let slices = replica.slices_differing;
    match (&replica.skipped, replica.verdict) {
        (Some(why), Verdict::Differs | Verdict::Disputed) => {
            format!("differed before; not compared: {}", printable(why))
        }
        (Some(why), _) => format!("not compared: {}", printable(why)),
        (None, Verdict::Equal) => "equal".to_owned(),
        (None, Verdict::Differs) if slices > 0 => format!("differs in {slices} of 256 slices"),
        (None, Verdict::Differs) => "differed before".to_owned(),
        (None, Verdict::Disputed) => "disputed".to_owned(),
        (None, _) => "unknown".to_owned(),
    }
}

/// Shows the plan of a rebuild, asks, and starts it.
pub(super) async fn rebuild(
    client: &Client,
    (shard, node): (ShardId, NodeId),
    dry_run: bool,
    yes: bool,
    output: &Output,
) -> Result<(), Failure> {
    let (admin, what) =
        (client.admin(), format!("rebuild the replica of shard {shard} on n{node}"));
    let plan =
        admin.plan_rebuild(shard, node).await.map_err(|error| Failure::call(&what, &error))?;
    let view = RebuildView { plan: &plan, dry_run };
    if dry_run {
        return output
            .item("Rebuild", &view, || format!("{}\nnothing was changed", plan_text(&plan)));
    }
    output.note(&plan_text(&plan));
    if !yes {
        prompt::confirm_word("rebuild", "this deletes the replica's files", output).await?;
    }
    admin.rebuild_replica(&plan).await.map_err(|error| Failure::change(&what, &error))?;
    output.item("Rebuild", &view, || {
        format!(
            "the replica is marked as damaged, and its repair begins in about 10 s. Next: coracle \
             replica ls {shard}"
        )
    })
}

fn plan_text(plan: &Rebuild) -> String {
    let Rebuild { shard, node, .. } = plan;
    let nodes: Vec<String> = plan.remaining_nodes.iter().map(|node| format!("n{node}")).collect();
    let verdict = match plan.verdict {
        Verdict::Differs => "it differs from two others",
        Verdict::Disputed => "the replicas differ, and this one may be the right one",
        _ => "no comparison has found that it differs",
    };
    format!(
        "the replica of shard {shard} on n{node} ({}) is replaced by a copy of the leader's\n\
         {verdict}\nthe voters on {} keep the shard available",
        bytes(plan.state_bytes),
        nodes.join(", ")
    )
}
