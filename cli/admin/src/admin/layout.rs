//! Implements `coracle ring`: lists the rings, creates and removes them, and changes a layout after
//! showing the plan.

use std::collections::BTreeSet;

use coracle_cli_base::args::{Global, Ring};
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::context::client;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes, count_of};
use coracle_cli_base::prompt::confirm_word;
use coracle_cli_base::quote::printable;
use coracle_cli_base::survey::{Miss, STATUS_TIMEOUT, within};
use coracle_cli_base::wait::{WaitMessages, WaitState, until, until_heard};
use coracle_client::admin::{Backup, Layout, RingChange};
use coracle_client::{Client, ShardId};
use coracle_proto::shard_map::SYSTEM_KEYSPACE;
use coracle_proto::{layout, rings, v1};
use coracle_server_diagnosis::{Health, Region, Regions};
use serde::Serialize;

/// Names in one cell of the table. Beyond: they are counted, and only JSON lists all.
const NAMES_SHOWN: usize = 4;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RingView {
    name: String,
    /// Empty without a layout.
    regions: Vec<ShareView>,
    shards: usize,
    shards_in_layout: usize,
    /// `None` without a layout.
    leaders_at_home: Option<usize>,
    /// Regions that the layout does not name, but that still hold replicas or their files.
    other_regions: Vec<String>,
    survives: &'static str,
    /// Absent unless there are several rings.
    #[serde(flatten)]
    contents: Option<ContentsView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ContentsView {
    /// The regions that hold replicas now, including those that have left the map.
    data_regions: Vec<String>,
    /// Further regions with a silent node that has yet to delete replicas of some ring.
    unconfirmed_regions: Vec<String>,
    keyspaces: Vec<String>,
    /// `None` if the controller did not list them.
    backups: Option<Vec<BackupView>>,
}

#[derive(Serialize)]
struct BackupView {
    name: String,
    url: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct RemovalView<'a> {
    dry_run: bool,
    name: &'a str,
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
    Column::text("RING", |ring| ring.name.clone()),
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
    Column::text("DATA IN", |ring: &RingView| ring.cell(ContentsView::places)).optional(),
    Column::text("KEYSPACES", |ring: &RingView| ring.cell(|it| some_of(&it.keyspaces))).optional(),
    Column::text("BACKUPS", |ring: &RingView| ring.cell(ContentsView::backup_names)).optional(),
];

impl RingView {
    fn cell(&self, text: fn(&ContentsView) -> String) -> String {
        self.contents.as_ref().map(text).map(or_dash).unwrap_or_default()
    }
}

impl ContentsView {
    fn places(&self) -> String {
        let unconfirmed = self.unconfirmed_regions.iter().map(|region| format!("{region}?"));
        self.data_regions.iter().cloned().chain(unconfirmed).collect::<Vec<_>>().join(",")
    }

    fn backup_names(&self) -> String {
        let Some(backups) = &self.backups else { return "?".to_owned() };
        some_of(&backups.iter().map(|it| it.name.clone()).collect::<Vec<_>>())
    }
}

/// Formats `a,b,c,d,+2`.
fn some_of(names: &[String]) -> String {
    match names.split_at_checked(NAMES_SHOWN) {
        Some((shown, rest @ [_, ..])) => format!("{},+{}", shown.join(","), rest.len()),
        _ => names.join(","),
    }
}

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
    match command {
        Ring::Ls => list(&client, output).await,
        Ring::Create { name, layout, shards, dry_run, yes } => {
            let shape = (&layout.to_layout(), shards.unwrap_or(0));
            create(&client, &name, shape, (dry_run, yes), global, output).await
        }
        Ring::Set { ring, layout, dry_run, yes } => {
            set(&client, ring.as_deref(), &layout.to_layout(), (dry_run, yes), global, output).await
        }
        Ring::Rm { name, dry_run } => remove(&client, &name, dry_run, output).await,
    }
}

async fn list(client: &Client, output: &Output) -> Result<(), Failure> {
    let cluster = ClusterState::fetch(client).await?;
    let Some(map) = &cluster.snapshot.map else { return output.list("RingList", COLUMNS, &[]) };
    // A replica passes from the map to this list, so the list is read second.
    let (deleting, backups) =
        tokio::join!(deleting_nodes(client, output), backups(client, map, output));
    let view = |ring| view(&cluster, map, ring, &deleting, backups.as_deref());
    output.list("RingList", COLUMNS, &rings::ids(map).map(view).collect::<Vec<_>>())
}

async fn create(
    client: &Client,
    name: &str,
    (layout, shards): (&Layout, u32),
    (dry_run, yes): (bool, bool),
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (admin, what) = (client.admin(), format!("create ring {name:?}"));
    let check = || async {
        let planned = admin.create_ring(name, layout, shards, true).await;
        planned.map_err(|error| Failure::call(&what, &error))
    };
    let mut plan = until_heard(global, output, check).await?;
    let (broken, distant) = link_warnings(&ClusterState::fetch(client).await?, &plan);
    plan.warnings.extend(broken.into_iter().chain(distant));
    warn(&plan, output);
    let shard_count = if shards == 0 { "by its nodes".to_owned() } else { shards.to_string() };
    let text =
        format!("new ring       {name}\n{}\nshards         {shard_count}", layout_text(&plan));
    if dry_run {
        return output.item("RingChange", &ChangeView { dry_run, change: &plan }, || text);
    }
    output.note(&text);
    if !yes && !plan.warnings.is_empty() {
        confirm_word("yes", &format!("this creates ring {name} despite the warnings"), output)
            .await?;
    }
    let created = admin.create_ring(name, layout, shards, false).await;
    let mut change = created.map_err(|error| Failure::change(what, &error))?;
    change.warnings = plan.warnings;
    let messages = WaitMessages {
        what: format!("the creation of ring {name}"),
        hint: "coracle shard ls shows its shards, and coracle doctor what they lack".to_owned(),
    };
    let poll = async || Ok(formation(&ClusterState::fetch(client).await?, name));
    let shards = count_of(until(&messages, global, output, poll).await? as u64, "shard");
    output.item("RingChange", &ChangeView { dry_run, change: &change }, || {
        format!(
            "ring {name} is ready, with {shards}. Next: coracle keyspace create NAME --ring {name}"
        )
    })
}

/// Returns the number of a ring's shards, once all have their replicas and a leader.
fn formation(cluster: &ClusterState, name: &str) -> WaitState<usize> {
    let found =
        cluster.snapshot.map.as_ref().and_then(|it| Some((it, rings::find(it, name).ok()?)));
    let Some((map, ring)) = found else {
        return WaitState::Pending("waiting for the shard map".to_owned());
    };
    let (leaders, shards) = (cluster.leaders(), rings::shards(map, ring));
    let is_ready = |it: &&v1::Shard| !it.forming && leaders.contains_key(&ShardId(it.id));
    match (shards.clone().filter(is_ready).count(), shards.count()) {
        (ready, all) if ready == all => WaitState::Done(all),
        (ready, all) => WaitState::Pending(format!("{ready} of {all} shards are ready")),
    }
}

async fn set(
    client: &Client,
    name: Option<&str>,
    layout: &Layout,
    (dry_run, yes): (bool, bool),
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (admin, all) = (client.admin(), coracle_cli_base::rings::list(client).await?);
    let ring = coracle_cli_base::rings::choose(&all, name, "its name to coracle ring set")?;
    let check = || async {
        let planned = admin.set_ring(&ring.name, layout, true).await;
        planned.map_err(|error| Failure::call("set the layout", &error))
    };
    let mut plan = until_heard(global, output, check).await?;
    let cluster = ClusterState::fetch(client).await?;
    let (broken, distant) = link_warnings(&cluster, &plan);
    let health = Health::of_ring(&cluster.snapshot, ring.id);
    let complete = |change: &mut RingChange| {
        change.survives_region_meanwhile &= health.region_to_lose && broken.is_none();
        change.warnings.extend(broken.iter().chain(&distant).cloned());
    };
    complete(&mut plan);
    warn(&plan, output);
    if dry_run {
        return output
            .item("RingChange", &ChangeView { dry_run, change: &plan }, || plan_text(&plan));
    }
    output.note(&plan_text(&plan));
    if !yes && plan.copies > 0 {
        confirm_word("yes", "this layout copies data", output).await?;
    }
    let set = admin.set_ring(&ring.name, layout, false).await;
    let mut change = set.map_err(|error| Failure::change("set the layout", &error))?;
    complete(&mut change);
    output.item("RingChange", &ChangeView { dry_run, change: &change }, || {
        "the layout is set; replicas and leaders follow. Next: coracle ring ls".to_owned()
    })
}

async fn remove(
    client: &Client,
    name: &str,
    dry_run: bool,
    output: &Output,
) -> Result<(), Failure> {
    // A repeated request finds no ring, so only the list distinguishes a wrong name.
    coracle_cli_base::rings::choose(
        &coracle_cli_base::rings::list(client).await?,
        Some(name),
        "its name",
    )?;
    let removed = client.admin().remove_ring(name, dry_run).await;
    removed.map_err(|error| Failure::change(format!("remove ring {name}"), &error))?;
    output.item("RingRemoval", &RemovalView { dry_run, name }, || match dry_run {
        true => format!("ring {name} can be removed"),
        false => format!("ring {name} removed; its nodes delete their replicas and keep running"),
    })
}

/// Describes a broken link between the voters of a layout, and regions that are too far apart. The
/// controller knows neither the links between other nodes nor their problems.
fn link_warnings(cluster: &ClusterState, plan: &RingChange) -> (Option<String>, Option<String>) {
    let regions = Regions::of(&cluster.snapshot);
    let votes = |name: &str| plan.regions.iter().any(|it| it.region == name && it.voters > 0);
    let is_named = |name: &str| plan.regions.iter().any(|it| it.region == name);
    // This is no refusal, because the layout may replace a lost region.
    let distant = regions.too_distant_to_vote(votes).or_else(|| regions.too_distant(is_named));
    (regions.broken_link(votes), distant.map(|(evidence, remedy)| format!("{evidence}; {remedy}")))
}

fn warn(plan: &RingChange, output: &Output) {
    for warning in &plan.warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
}

/// Lists the backups if there are several rings, and the controller answers.
async fn backups(client: &Client, map: &v1::ShardMap, output: &Output) -> Option<Vec<Backup>> {
    if !rings::has_several(map) {
        return None;
    }
    let listed = within(STATUS_TIMEOUT, client.admin().backups().list()).await;
    let warn = |miss: &Miss| {
        output.note(&printable(&format!("warning: the backups are unknown: {}", miss.text())));
    };
    listed.inspect_err(warn).ok()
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

fn view(
    cluster: &ClusterState,
    map: &v1::ShardMap,
    ring: u64,
    deleting: &[u64],
    backups: Option<&[Backup]>,
) -> RingView {
    let regions = Regions::of_ring(&cluster.snapshot, ring);
    let shares = regions.list.iter().filter(|it| it.voters + it.read_replicas > 0);
    let share = |it: &Region| ShareView {
        region: it.name.clone(),
        voters: it.voters,
        read_replicas: it.read_replicas,
    };
    let named: Vec<ShareView> = shares.map(share).collect();
    let (holding, unconfirmed) = data_regions(cluster, map, ring, deleting);
    let is_other = |name: &&String| named.iter().all(|it| it.region != **name);
    let other_regions = holding.iter().filter(is_other).cloned().collect();
    let live: BTreeSet<u32> = cluster.map.keyspaces.iter().map(|it| it.id).collect();
    let is_listed = |it: &&v1::Keyspace| it.id != SYSTEM_KEYSPACE.0 && live.contains(&it.id);
    let keyspaces = map.keyspaces.iter().filter(|it| it.ring == ring).filter(is_listed);
    let own_backups = |all: &[Backup]| {
        let own = all.iter().filter(|it| rings::find(map, &it.settings.ring) == Ok(ring));
        own.map(|it| BackupView { name: it.settings.name.clone(), url: it.url() }).collect()
    };
    RingView {
        name: rings::name(map, ring).to_owned(),
        regions: named,
        shards: regions.shards,
        shards_in_layout: regions.shards_in_layout,
        leaders_at_home: regions.list.iter().find(|it| it.is_home).map(|home| home.leaders),
        other_regions,
        survives: Health::of_ring(&cluster.snapshot, ring).survives(),
        contents: rings::has_several(map).then(|| ContentsView {
            data_regions: holding,
            unconfirmed_regions: unconfirmed,
            keyspaces: keyspaces.map(|it| it.name.clone()).collect(),
            backups: backups.map(own_backups),
        }),
    }
}

/// Returns the regions that hold a ring's data, and the further ones that may. `deleting` does not
/// say which rings' replicas a node still stores, so with several rings only the node itself can.
fn data_regions(
    cluster: &ClusterState,
    map: &v1::ShardMap,
    ring: u64,
    deleting: &[u64],
) -> (Vec<String>, Vec<String>) {
    let replicas = map.shards.iter().filter(|it| it.ring == ring).flat_map(|it| &it.replicas);
    let mut hosts: BTreeSet<u64> = replicas.map(|replica| replica.node).collect();
    let statuses = &cluster.snapshot.nodes;
    let mut silent = BTreeSet::new();
    if rings::has_several(map) {
        let reporting =
            statuses.iter().filter(|(_, it)| it.groups.iter().any(|it| it.ring == ring));
        hosts.extend(reporting.map(|(node, _)| *node));
        silent.extend(deleting.iter().copied().filter(|node| !statuses.contains_key(node)));
    } else {
        hosts.extend(deleting);
    }
    let regions = |nodes: BTreeSet<u64>| -> BTreeSet<String> {
        let names = nodes.into_iter().map(|node| layout::region_of(map, node));
        names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
    };
    let holding = regions(hosts);
    let unconfirmed = regions(silent).difference(&holding).cloned().collect();
    (Vec::from_iter(holding), unconfirmed)
}

fn layout_text(plan: &RingChange) -> String {
    let voters = counts(plan.regions.iter().map(|it| (it.region.as_str(), it.voters)));
    let readers = counts(plan.regions.iter().map(|it| (it.region.as_str(), it.read_replicas)));
    format!("voters         {voters}\nread replicas  {readers}")
}

fn plan_text(plan: &RingChange) -> String {
    let copies = count_of(plan.copies.into(), "replica");
    let meanwhile = match plan.survives_region_meanwhile {
        true => "every shard survives the loss of a region",
        false => "the loss of a region can stop shards",
    };
    [
        layout_text(plan),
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
    let regions = cluster
        .snapshot
        .map
        .as_ref()
        .map(|map| layout::of(map, rings::DEFAULT))
        .unwrap_or_default();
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
    use super::super::health::tests::cluster;
    use super::*;
    use coracle_cli_base::output::render;

    /// Adds the ring `us` with shard 7 on n4 in iad. The silent n5 is in sfo, and the others in fra.
    fn two_rings() -> ClusterState {
        let mut cluster = cluster(&[1, 2, 3, 4]);
        let map = cluster.snapshot.map.as_mut().unwrap();
        for (node, region) in map.nodes.iter_mut().zip(["fra", "fra", "fra", "iad", "sfo"]) {
            node.region = region.to_owned();
        }
        map.rings.push(v1::Ring { id: 7, name: "us".to_owned(), ..Default::default() });
        let replicas = vec![v1::Replica { id: 7, node: 4, ..Default::default() }];
        map.shards.push(v1::Shard { id: 7, ring: 7, replicas, ..Default::default() });
        cluster.snapshot.nodes.get_mut(&4).unwrap().groups.clear();
        cluster
    }

    #[test]
    fn a_ring_is_where_the_map_or_a_node_has_its_replicas() {
        let places = |cluster: &ClusterState, ring, deleting: &[u64]| {
            let map = cluster.snapshot.map.as_ref().unwrap();
            view(cluster, map, ring, deleting, None).cell(ContentsView::places)
        };
        let mut cluster = two_rings();
        assert_eq!([places(&cluster, 0, &[4]), places(&cluster, 7, &[1])], ["fra", "iad"]);
        assert_eq!(places(&cluster, 7, &[5]), "iad,sfo?");
        let left = v1::GroupStatus { shard: 7, ring: 7, ..Default::default() };
        cluster.snapshot.nodes.get_mut(&1).unwrap().groups.push(left);
        assert_eq!(places(&cluster, 7, &[]), "fra,iad");
    }

    #[test]
    fn a_new_ring_is_ready_once_its_own_shards_have_formed_and_have_leaders() {
        let mut cluster = two_rings();
        let is_ready = |it: &ClusterState, name| matches!(formation(it, name), WaitState::Done(1));
        assert!(is_ready(&cluster, "default"));
        assert!(!is_ready(&cluster, "us") && !is_ready(&cluster, "unknown"));
        cluster.snapshot.map.as_mut().unwrap().shards[0].forming = true;
        assert!(!is_ready(&cluster, "default"));
    }

    #[test]
    fn a_region_is_listed_until_its_nodes_have_deleted_their_replicas() {
        let mut cluster = cluster(&[1, 2, 3, 4]);
        let map = cluster.snapshot.map.as_mut().unwrap();
        for (node, region) in map.nodes.iter_mut().zip(["fra", "ams", "par", "fra", "lon"]) {
            node.region = region.to_owned();
        }
        let regions = ["fra", "ams", "par"].map(str::to_owned).to_vec();
        let options = v1::LayoutOptions { regions, voters: 3, ..Default::default() };
        layout::set(map, rings::DEFAULT, layout::resolve(&[], &options).unwrap());
        let map = cluster.snapshot.map.as_ref().unwrap();
        let view = |deleting: &[u64]| view(&cluster, map, rings::DEFAULT, deleting, None);
        assert_eq!(view(&[4, 5]).other_regions, ["lon"]);
        assert!(view(&[4]).other_regions.is_empty());
        assert!(!render(COLUMNS, &[view(&[])], true, true).contains("DATA IN"));
    }
}
