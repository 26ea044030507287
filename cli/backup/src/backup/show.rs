//! Implements `coracle backup show`: prints a base's manifest, and the commands that restore it.

use coracle_backup::manifest::{Manifest, RingEntry};
use coracle_cli_base::args::SourceArgs;
use coracle_cli_base::encoding::{Text, entity_text, escape, hex};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::{
    Column, Output, bytes, count, count_of, date, exact_duration, render, timestamp,
};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_cli_base::rings;
use coracle_cli_base::source::{self, Source};
use coracle_client::EntityRule;
use coracle_proto::layout::DEFAULT_RING;
use coracle_proto::limits::SHARDS_MAX;
use coracle_proto::v1;
use serde::Serialize;

use super::list::{NameView, Totals};

/// Erasures that the text lists, since a cluster may have thousands. JSON lists all.
const ERASURES_SHOWN: usize = 10;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BaseView {
    url: String,
    #[serde(flatten)]
    name: NameView,
    completed_at_ms: u64,
    /// The release that wrote the base.
    program: String,
    /// Absent unless the cluster had several. The next three numbers are then the ring's.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<RingEntry>,
    nodes: u32,
    shards: usize,
    replicas: u32,
    #[serde(flatten)]
    totals: Totals,
    /// `None` if the base is not encrypted.
    key_id: Option<String>,
    keyspaces: Vec<KeyspaceView>,
    without: Vec<String>,
    grants: Vec<GrantView>,
    erasures: Vec<ErasureView>,
    /// Creates the cluster, or a ring other than `default`.
    init_command: String,
    restore_command: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct KeyspaceView {
    id: u32,
    name: String,
    entity: String,
    history_ms: u64,
    records: u64,
    bytes: u64,
    /// The names. A base has only their definitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    indexes: Vec<String>,
}

#[derive(Serialize)]
struct GrantView {
    principal: String,
    role: String,
    keyspace: String,
    prefix: Text,
    #[serde(skip)]
    escaped_prefix: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ErasureView {
    keyspace: String,
    prefix_length: u32,
    prefix_hash: String,
    erased_at_ms: u64,
}

const KEYSPACES: &[Column<KeyspaceView>] = &[
    Column::text("KEYSPACE", |keyspace| keyspace.name.clone()),
    Column::text("ENTITY", |keyspace| keyspace.entity.clone()),
    Column::number("HISTORY", |keyspace| exact_duration(keyspace.history_ms)),
    Column::number("RECORDS", |keyspace| count(keyspace.records)),
    Column::number("DATA", |keyspace| bytes(keyspace.bytes)),
    Column::text("INDEXES", |it: &KeyspaceView| it.indexes.join(",")).optional(),
];

const GRANTS: &[Column<GrantView>] = &[
    Column::text("PRINCIPAL", |grant| grant.principal.clone()),
    Column::text("ROLE", |grant| grant.role.clone()),
    Column::text("KEYSPACE", |grant| grant.keyspace.clone()),
    Column::text("PREFIX", |grant| grant.escaped_prefix.clone()),
];

const ERASURES: &[Column<ErasureView>] = &[
    Column::text("ERASED", |erasure| date(erasure.erased_at_ms)),
    Column::text("KEYSPACE", |erasure| erasure.keyspace.clone()),
    Column::number("LENGTH", |erasure| erasure.prefix_length.to_string()),
    Column::text("SHA-256", |erasure| erasure.prefix_hash.clone()),
];

/// Runs `coracle backup show`.
pub(super) async fn run(args: &SourceArgs, output: &Output) -> Result<(), Failure> {
    let view = BaseView::of(&source::open(args, output).await?, args);
    output.item("Base", &view, || view.text())
}

impl BaseView {
    pub(super) fn of(source: &Source, args: &SourceArgs) -> BaseView {
        let manifest = source.base.manifest();
        let mut erasures: Vec<ErasureView> = manifest.erasures.iter().map(erasure_view).collect();
        erasures.sort_by_key(|erasure| erasure.erased_at_ms);
        let has_policy = !manifest.policy.is_empty() || !manifest.grants.is_empty();
        let with_grants = if has_policy { " --with-grants" } else { "" };
        BaseView {
            url: source.url().to_string(),
            name: NameView::of(&source.name),
            completed_at_ms: manifest.completed_at_ms,
            program: manifest.program.clone(),
            ring: manifest.ring.clone(),
            nodes: manifest.nodes,
            shards: manifest.arcs.len(),
            replicas: manifest.replicas,
            totals: Totals::of(manifest),
            key_id: source.base.key_id(),
            keyspaces: manifest.keyspaces.iter().map(|it| keyspace_view(manifest, it)).collect(),
            without: manifest.without.clone(),
            grants: manifest.grants.iter().map(grant_view).collect(),
            erasures,
            init_command: init_command(manifest),
            restore_command: format!("coracle restore {} --all{with_grants}", source.words(args)),
        }
    }

    pub(super) fn text(&self) -> String {
        let mut sections = vec![self.summary(), render(KEYSPACES, &self.keyspaces, false, true)];
        if !self.grants.is_empty() {
            sections.push(format!("Grants:\n{}", render(GRANTS, &self.grants, false, true)));
        }
        if !self.erasures.is_empty() {
            let hidden = self.erasures.len().saturating_sub(ERASURES_SHOWN);
            let table = render(ERASURES, &self.erasures[hidden..], false, true);
            sections.push(match hidden {
                0 => format!("Erasures:\n{table}"),
                _ => format!(
                    "Latest of {} erasures (-o json lists all):\n{table}",
                    self.erasures.len()
                ),
            });
        }
        let is_ring = self.ring.as_ref().is_some_and(|ring| ring.name != DEFAULT_RING);
        let whole = if is_ring { "ring" } else { "cluster" };
        sections.push(format!(
            "With --shards {}, a new {whole} keeps that number. Without, it follows the nodes.",
            self.shards
        ));
        sections.push(format!(
            "To replace a lost {whole}, start empty nodes, then:\n  {}\n  {}",
            self.init_command, self.restore_command
        ));
        sections.join("\n")
    }

    fn summary(&self) -> String {
        let Totals { records, bytes: data, stored_bytes } = self.totals;
        let mut lines = vec![
            format!("backup     {}", self.url),
            format!("version    {}", self.name.version),
            format!(
                "time       {}, complete at {}",
                timestamp(self.name.time_ms),
                timestamp(self.completed_at_ms)
            ),
            format!(
                "cluster    {}: {}, {} × {}",
                self.name.cluster_id,
                count_of(self.nodes.into(), "node"),
                count_of(self.shards as u64, "shard"),
                count_of(self.replicas.into(), "replica")
            ),
            format!("program    {}", self.program),
            format!(
                "data       {}, {}; {} stored",
                count_of(records, "record"),
                bytes(data),
                bytes(stored_bytes)
            ),
            format!("key        {}", self.key_id.as_deref().unwrap_or("none: not encrypted")),
        ];
        if let Some(RingEntry { name, regions }) = &self.ring {
            lines.insert(3, format!("ring       {name}, in {}", regions.join(", ")));
        }
        if !self.without.is_empty() {
            lines.push(format!("without    {}", self.without.join(", ")));
        }
        lines.iter().map(|line| printable(line) + "\n").collect()
    }
}

/// Formats the command that creates an empty cluster or ring like the base's.
fn init_command(manifest: &Manifest) -> String {
    let shards = shards_flag(manifest.arcs.len(), manifest.nodes <= manifest.replicas);
    let shape = format!("{shards} --voters {}", manifest.replicas);
    let layout = match &manifest.ring {
        Some(ring) if ring.name != DEFAULT_RING => {
            return rings::create_command(&ring.name, &ring.regions) + &shape;
        }
        Some(ring) => rings::layout_flags(&ring.regions),
        None => String::new(),
    };
    let (nodes, id) = (manifest.nodes, shell_word(&manifest.cluster_id));
    format!("coracle init --nodes {nodes}{layout}{shape} --closed --continues {id}")
}

/// Returns the flag that gives a new cluster the old one's shards. It is empty for a number that
/// may be a small cluster's default, because with the flag it would never follow the nodes or the
/// load. Fewer than three are a default only if `all_nodes_vote`.
pub(super) fn shards_flag(shards: usize, all_nodes_vote: bool) -> String {
    match shards {
        1..3 if all_nodes_vote => String::new(),
        3..16 => String::new(),
        _ => format!(" --shards {}", shards.min(SHARDS_MAX)),
    }
}

fn keyspace_view(manifest: &Manifest, keyspace: &v1::Keyspace) -> KeyspaceView {
    let all = manifest.arcs.iter().flat_map(|arc| &arc.keyspaces);
    let totals = all.filter(|total| total.keyspace == keyspace.id);
    let rule = keyspace.entity_rule.as_ref().and_then(|rule| EntityRule::try_from(rule).ok());
    KeyspaceView {
        id: keyspace.id,
        name: keyspace.name.clone(),
        entity: rule.map_or_else(|| "unknown".to_owned(), entity_text),
        history_ms: keyspace.history_ms,
        records: totals.clone().map(|total| total.records).fold(0, u64::saturating_add),
        bytes: totals.map(|total| total.bytes).fold(0, u64::saturating_add),
        indexes: keyspace.indexes.iter().map(|index| index.name.clone()).collect(),
    }
}

fn grant_view(grant: &v1::Grant) -> GrantView {
    GrantView {
        principal: grant.principal.clone(),
        role: grant.role().as_str_name().trim_start_matches("ROLE_").to_lowercase(),
        keyspace: keyspace_name(grant.keyspace.as_ref()),
        prefix: Text::of(&grant.prefix),
        escaped_prefix: escape(&grant.prefix),
    }
}

fn erasure_view(erasure: &v1::Erasure) -> ErasureView {
    ErasureView {
        keyspace: keyspace_name(erasure.keyspace.as_ref()),
        prefix_length: erasure.prefix_length,
        prefix_hash: hex(&erasure.prefix_hash),
        erased_at_ms: erasure.erased_at_ms,
    }
}

fn keyspace_name(keyspace: Option<&v1::KeyspaceRef>) -> String {
    keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default()
}
