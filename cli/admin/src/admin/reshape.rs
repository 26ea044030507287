//! Implements `coracle shard split` and `coracle shard merge`.

use coracle_cli_base::args::{Global, SplitBy};
use coracle_cli_base::context::{Target, client, keyspace_name};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, bytes, plural};
use coracle_cli_base::rings;
use coracle_client::admin::{PlannedMove, SplitAt};
use coracle_client::{Client, ShardId};
use serde::Serialize;

use super::{operation, rebalance};

/// Arguments of a split.
pub(super) struct SplitArgs {
    /// The shard to split.
    pub(super) shard: ShardId,
    /// Ring position to split at.
    pub(super) at: Option<u64>,
    /// Key to split at, and its keyspace.
    pub(super) key: Option<(String, Option<String>)>,
    /// The quantity to divide evenly.
    pub(super) by: Option<SplitBy>,
    /// Whether to only report the split point.
    pub(super) dry_run: bool,
    /// Whether to wait for completion.
    pub(super) wait: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SplitView {
    shard: u64,
    /// Start of the shard's arc, as 16 hex digits.
    start: String,
    /// The first position of the new shard.
    at: String,
    /// Exclusive end of the arc. 0 means the end of the ring.
    end: String,
    state_bytes: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MergeView {
    left: u64,
    right: u64,
    /// First position of the merged arc, as 16 hex digits.
    start: String,
    /// Exclusive end of the arc. 0 means the end of the ring.
    end: String,
    moves: Vec<PlannedMove>,
}

/// Runs `coracle shard split`.
pub(super) async fn split(
    args: SplitArgs,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (target, client) = client(global).await?;
    let at = split_point(&client, &target, &args).await?;
    let shard = args.shard;
    let response = client.admin().split_shard(shard, at, args.dry_run).await;
    let what = format!("split shard {shard}");
    let response = response.map_err(|error| {
        let failure = operation::start_failure(what, &error);
        match (&args.key, failure.exit) {
            (Some(_), Exit::Usage) => {
                failure.next("coracle shard of KEY shows which shard holds it")
            }
            _ => failure,
        }
    })?;
    let Some(operation) = response.operation else {
        let view = SplitView {
            shard: shard.0,
            start: format!("{:016x}", response.start),
            at: format!("{:016x}", response.at),
            end: format!("{:016x}", response.end),
            state_bytes: response.bytes,
        };
        return output.item("ShardSplit", &view, || {
            let SplitView { start, at, end, .. } = &view;
            format!(
                "shard {shard}, {start} up to {end}, {}, would be split at {at}; nothing was done",
                bytes(response.bytes)
            )
        });
    };
    rebalance::follow(&client, operation, args.wait, global, output).await
}

async fn split_point(
    client: &Client,
    target: &Target,
    args: &SplitArgs,
) -> Result<SplitAt, Failure> {
    if let Some((key, keyspace)) = &args.key {
        let keyspace = keyspace_name(target, keyspace.as_deref());
        let position = client.admin().position(&keyspace, key.as_bytes()).await;
        let position =
            position.map_err(|error| Failure::call("find the key's position", &error))?;
        let unknown = || {
            Failure::failed(format!("keyspace {keyspace} does not exist"))
                .next("coracle keyspace ls")
        };
        let position = position.ok_or_else(unknown)?;
        // A shard of another ring may have this position too.
        let all = rings::list(client).await?;
        let of_shard = all.iter().find(|ring| ring.shards.contains(&args.shard));
        if let Some((own, other)) = rings::of_keyspace(&all, &keyspace).zip(of_shard)
            && own.id != other.id
        {
            let what = format!(
                "keyspace {keyspace} is in ring {}, and shard {} in ring {}",
                own.name, args.shard, other.name
            );
            let next = format!("coracle shard of KEY -k {keyspace} shows which shard holds it");
            return Err(Failure::usage(what).next(next));
        }
        return Ok(SplitAt::Position(position));
    }
    Ok(match (args.at, args.by) {
        (Some(at), _) => SplitAt::Position(at),
        (None, Some(SplitBy::Load)) => SplitAt::Load,
        (None, _) => SplitAt::Size,
    })
}

/// Runs `coracle shard merge`.
pub(super) async fn merge(
    (left, right): (ShardId, ShardId),
    (dry_run, wait): (bool, bool),
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let response = client.admin().merge_shards(left, right, dry_run).await;
    let what = format!("merge shards {left} and {right}");
    let response = response.map_err(|error| operation::start_failure(what, &error))?;
    let Some(operation) = response.operation else {
        let view = MergeView {
            left: left.0,
            right: right.0,
            start: format!("{:016x}", response.start),
            end: format!("{:016x}", response.end),
            moves: response.moves,
        };
        return output.item("ShardMerge", &view, || {
            let moves = plural(view.moves.len(), "replica", "replicas");
            let size: u64 = view.moves.iter().map(|planned| planned.bytes).sum();
            format!(
                "shard {left} would hold {} up to {}; {moves} of shard {right} would move first ({}); nothing was done",
                view.start,
                view.end,
                bytes(size)
            )
        });
    };
    rebalance::follow(&client, operation, wait, global, output).await
}
