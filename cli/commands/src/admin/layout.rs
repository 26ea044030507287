//! Implements `coracle ring`: shows the layout of the ring `default`, and changes it after showing
//! the plan.

use std::collections::BTreeSet;

use coracle_client::Client;
use coracle_client::admin::{Layout, RingChange};
use coracle_proto::layout::{self, DEFAULT_RING};
use coracle_server_diagnosis::{Region, Regions};
use serde::Serialize;

use super::client;
use super::cluster_state::{ClusterState, STATUS_TIMEOUT};
use super::health::Health;
use crate::args::{Global, Ring};
use crate::failure::Failure;
use crate::output::{Column, Output, bytes, count_of};
use crate::prompt::confirm_word;
use crate::quote::printable;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RingView {
    name: &'static str,
    /// Empty without a layout.
    regions: Vec<ShareView>,
    shards: usize,
    shards_in_layout: usize,
    /// `None` without a layout.
    leaders_at_home: Option<usize>,
    /// Regions that the layout does not name, but that still hold replicas or their files.
    other_regions: Vec<String>,
    survives: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ShareView {
    region: String,
    voters: u32,
    read_replicas: u32,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ChangeView<'a> {
    dry_run: bool,
    #[serde(flatten)]
    change: &'a RingChange,
}

const COLUMNS: &[Column<RingView>] = &[
    Column::text("RING", |ring| ring.name.to_owned()),
    Column::text("VOTERS", |ring| {
        counts(ring.regions.iter().map(|it| (it.region.as_str(), it.voters)))
    }),
    Column::text("READ REPLICAS", |ring| {
        counts(ring.regions.iter().map(|it| (it.region.as_str(), it.read_replicas)))
    }),
    Column::text("IN LAYOUT", |ring| format!("{} of {}", ring.shards_in_layout, ring.shards)),
    Column::text("LEADERS AT HOME", |ring| match ring.leaders_at_home {
        Some(leaders) => format!("{leaders} of {}", ring.shards),
        None => "-".to_owned(),
    }),
    Column::text("ALSO IN", |ring| or_dash(ring.other_regions.join(","))),
    Column::text("SURVIVES", |ring| ring.survives.to_owned()),
];

fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { printable(&text) }
}

/// Formats `fra=2,ams=2,lon=1`.
fn counts<'a>(regions: impl Iterator<Item = (&'a str, u32)>) -> String {
    let used = regions.filter(|(_, count)| *count > 0);
    or_dash(used.map(|(region, count)| format!("{region}={count}")).collect::<Vec<_>>().join(","))
}

/// Runs a `ring` subcommand.
pub async fn run(command: Ring, global: &Global, output: &Output) -> Result<(), Failure> {
    let (_, client) = client(global).await?;
    let Ring::Set { ring, layout, dry_run, yes } = command else {
        let cluster = ClusterState::fetch(&client).await?;
        // A replica passes from the map to this list, so the list is read second.
        let deleting = deleting_nodes(&client, output).await;
        return output.list("RingList", COLUMNS, &[view(&cluster, &deleting)]);
    };
    let (layout, admin) = (layout.to_layout(), client.admin());
    let planned = admin.set_ring(&ring, &layout, true).await;
    let mut plan = planned.map_err(|error| Failure::call("set the layout", &error))?;
    let cluster = ClusterState::fetch(&client).await?;
    // The controller knows neither the links between other nodes nor their problems.
    let regions = Regions::of(&cluster.snapshot);
    let votes = |name: &str| plan.regions.iter().any(|it| it.region == name && it.voters > 0);
    let broken = regions.broken_link(votes);
    let survives_region = Health::of(&cluster).region_to_lose && broken.is_none();
    let is_named = |name: &str| plan.regions.iter().any(|it| it.region == name);
    // This is no refusal, because the layout may replace a lost region.
    let distant = regions.too_distant_to_vote(votes).or_else(|| regions.too_distant(is_named));
    let distant = distant.map(|(evidence, remedy)| format!("{evidence}; {remedy}"));
    let complete = |change: &mut RingChange| {
        change.survives_region_meanwhile &= survives_region;
        change.warnings.extend(broken.iter().chain(&distant).cloned());
    };
    complete(&mut plan);
    for warning in &plan.warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
    if dry_run {
        return output
            .item("RingChange", &ChangeView { dry_run, change: &plan }, || plan_text(&plan));
    }
    output.note(&plan_text(&plan));
    if !yes && plan.copies > 0 {
        confirm_word("yes", "this layout copies data", output).await?;
    }
    let set = admin.set_ring(&ring, &layout, false).await;
    let mut change = set.map_err(|error| Failure::change("set the layout", &error))?;
    complete(&mut change);
    output.item("RingChange", &ChangeView { dry_run, change: &change }, || {
        "the layout is set; replicas and leaders follow. Next: coracle ring ls".to_owned()
    })
}

/// Returns the nodes that have yet to delete replicas which the map has dropped.
async fn deleting_nodes(client: &Client, output: &Output) -> Vec<u64> {
    match tokio::time::timeout(STATUS_TIMEOUT, client.admin().operations_with_wire()).await {
        Ok(Ok((_, _, list))) => list.deleting_nodes,
        Ok(Err(_)) | Err(_) => {
            output.note(
                "warning: the controller did not answer, so ALSO IN may lack a region that still \
                 has files. See coracle status",
            );
            Vec::new()
        }
    }
}

fn view(cluster: &ClusterState, deleting: &[u64]) -> RingView {
    let regions = Regions::of(&cluster.snapshot);
    let shares = regions.list.iter().filter(|it| it.voters + it.read_replicas > 0);
    let share = |it: &Region| ShareView {
        region: it.name.clone(),
        voters: it.voters,
        read_replicas: it.read_replicas,
    };
    let named: Vec<ShareView> = shares.map(share).collect();
    let replicas = cluster.map.shards.iter().flat_map(|shard| &shard.replicas);
    let hosts: BTreeSet<u64> = replicas.map(|it| it.node.0).chain(deleting.to_vec()).collect();
    let nodes = cluster.snapshot.map.iter().flat_map(|map| &map.nodes);
    let used = nodes.filter(|node| hosts.contains(&node.id)).map(|node| node.region.clone());
    let is_other = |name: &String| !name.is_empty() && named.iter().all(|it| it.region != *name);
    let others = Vec::from_iter(used.filter(is_other).collect::<BTreeSet<_>>());
    RingView {
        name: DEFAULT_RING,
        regions: named,
        shards: regions.shards,
        shards_in_layout: regions.shards_in_layout,
        leaders_at_home: regions.list.iter().find(|it| it.is_home).map(|home| home.leaders),
        other_regions: others,
        survives: Health::of(cluster).survives(),
    }
}

fn plan_text(plan: &RingChange) -> String {
    let voters = counts(plan.regions.iter().map(|it| (it.region.as_str(), it.voters)));
    let readers = counts(plan.regions.iter().map(|it| (it.region.as_str(), it.read_replicas)));
    let copies = count_of(plan.copies.into(), "replica");
    let meanwhile = match plan.survives_region_meanwhile {
        true => "every shard survives the loss of a region",
        false => "the loss of a region can stop shards",
    };
    [
        format!("voters         {voters}"),
        format!("read replicas  {readers}"),
        format!("to copy        {copies}, {}", bytes(plan.bytes)),
        format!("new data in    {}", or_dash(plan.new_regions.join(","))),
        format!("meanwhile      {meanwhile}"),
    ]
    .join("\n")
}

/// Checks a new cluster that should have a layout. Its nodes measure round trips only as members.
pub(super) async fn check_new_cluster(client: &Client, wanted: &Layout) -> Result<(), Failure> {
    if *wanted == Layout::default() {
        return Ok(());
    }
    // The cluster exists, so a failed read is no reason to fail the command.
    let Ok(cluster) = ClusterState::fetch(client).await else { return Ok(()) };
    let regions = cluster.snapshot.map.as_ref().map(layout::of).unwrap_or_default();
    if regions.is_empty() {
        return Err(Failure::failed("the cluster is initialized, but without its layout")
            .next("upgrade the nodes, then: coracle ring set --regions A,B,C"));
    }
    let is_named = |name: &str| regions.iter().any(|it| it.region == name);
    let votes = |name: &str| regions.iter().any(|it| it.region == name && it.voters > 0);
    let measured = Regions::of(&cluster.snapshot);
    let distant = measured.too_distant_to_vote(votes).or_else(|| measured.too_distant(is_named));
    let Some((evidence, remedy)) = distant else {
        return Ok(());
    };
    Err(Failure::failed(printable(&format!("the cluster is initialized, but {evidence}")))
        .next(remedy))
}

#[cfg(test)]
mod tests {
    use coracle_proto::v1;

    use super::super::health::tests::cluster;
    use super::*;

    #[test]
    fn a_region_is_listed_until_its_nodes_have_deleted_their_replicas() {
        let mut cluster = cluster(&[1, 2, 3, 4]);
        let map = cluster.snapshot.map.as_mut().unwrap();
        for (node, region) in map.nodes.iter_mut().zip(["fra", "ams", "par", "fra", "lon"]) {
            node.region = region.to_owned();
        }
        let regions = ["fra", "ams", "par"].map(str::to_owned).to_vec();
        let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
        layout::set(map, layout::resolve(&[], &options).unwrap());
        assert_eq!(view(&cluster, &[4, 5]).other_regions, ["lon"]);
        assert!(view(&cluster, &[4]).other_regions.is_empty());
    }
}
