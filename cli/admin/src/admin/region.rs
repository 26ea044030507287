//! Implements `coracle region ls`, and defines the JSON form of regions that `status` shares.

use coracle_cli_base::args::Global;
use coracle_cli_base::cluster_state::ClusterState;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{Column, Output, bytes};
use coracle_cli_base::quote::printable;
use coracle_server_diagnosis::{Link, Region, Regions};
use serde::Serialize;

/// JSON form of a [`Region`], which documents the fields.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RegionView {
    name: String,
    nodes: usize,
    nodes_up: usize,
    voters: u32,
    read_replicas: u32,
    leaders: usize,
    home: bool,
    links: Vec<LinkView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct LinkView {
    to: String,
    round_trip_ms: Option<f64>,
    bytes_per_second: u64,
}

const COLUMNS: &[Column<RegionView>] = &[
    Column::text("REGION", RegionView::title),
    Column::text("NODES UP", |region| format!("{} of {}", region.nodes_up, region.nodes)),
    Column::number("VOTERS", |region| region.voters.to_string()),
    Column::number("READ REPLICAS", |region| region.read_replicas.to_string()),
    Column::number("LEADERS", |region| region.leaders.to_string()),
    Column::number("SENT/S", |region| {
        bytes(region.links.iter().map(|it| it.bytes_per_second).sum())
    }),
    Column::text("ROUND TRIPS", RegionView::round_trips),
];

impl RegionView {
    fn of(region: Region) -> RegionView {
        let link = |(to, link): (String, Link)| LinkView {
            to,
            round_trip_ms: link.round_trip.map(|it| it.as_micros() as f64 / 1_000.0),
            bytes_per_second: link.bytes_per_second,
        };
        RegionView {
            name: region.name,
            nodes: region.nodes.len(),
            nodes_up: region.nodes_up,
            voters: region.voters,
            read_replicas: region.read_replicas,
            leaders: region.leaders,
            home: region.is_home,
            links: region.links.into_iter().map(link).collect(),
        }
    }

    fn title(&self) -> String {
        format!("{}{}", printable(&self.name), if self.home { " (home)" } else { "" })
    }

    fn round_trips(&self) -> String {
        let text =
            |it: &LinkView| Some(format!("{} {:.0} ms", printable(&it.to), it.round_trip_ms?));
        let measured: Vec<String> = self.links.iter().filter_map(text).collect();
        if measured.is_empty() { "-".to_owned() } else { measured.join(", ") }
    }

    /// Describes the region for `coracle status`.
    pub(super) fn summary(&self) -> String {
        format!("{} {} of {} up", self.title(), self.nodes_up, self.nodes)
    }
}

/// Returns the cluster's regions, those of the layout first.
pub(super) fn views(cluster: &ClusterState) -> Vec<RegionView> {
    Regions::of(&cluster.snapshot).list.into_iter().map(RegionView::of).collect()
}

/// Lists the regions.
pub async fn list(global: &Global, output: &Output) -> Result<(), Failure> {
    let regions = views(&ClusterState::of(global).await?);
    if regions.is_empty() {
        output.note("no node names a region: see coracle server --region");
    }
    output.list("RegionList", COLUMNS, &regions)
}
