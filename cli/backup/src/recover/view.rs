//! Formats a recovery's plan and its outcome, as text and as JSON.

use std::collections::BTreeMap;

use coracle_backup::erasures::version_ms;
use coracle_cli_base::output::{Column, count_of, plural, render, timestamp};
use coracle_cli_base::quote::{printable, shell_word};
use coracle_proto::ring::Arc;
use coracle_proto::{rings, v1};
use coracle_server_diagnosis::shards_with_verb;
use serde::Serialize;

use super::choose::rings_without_majority;
use super::compare::{BackupView, Comparison, Kept, StandbyView};
use super::names;
use super::survey::{Survey, silent_rings};

/// The lowest version that `--after` takes. A survivor that has applied no write has the clock 0.
const VERSION_MIN: u64 = 10_000_000_000_000_000;

const COLUMNS: &[Column<GroupView>] = &[
    Column::number("SHARD", |group| group.shard.to_string()),
    Column::text("ARC", |group| group.arc.clone().unwrap_or_else(|| "meta group".to_owned())),
    Column::text("SURVIVOR", |group| match group.replica {
        0 => "none".to_owned(),
        _ => format!("n{}", group.node),
    }),
    Column::number("INDEX", |group| group.last_index.map_or("-".to_owned(), |it| it.to_string())),
    Column::text("MAY LOSE WRITES AFTER", |group| {
        group.last_write_ms.map_or("-".to_owned(), timestamp)
    }),
];

/// How far a recovery has come.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum State {
    /// Every group keeps its majority.
    NotNeeded,
    Planned,
    /// An earlier command has begun it.
    Unfinished,
    Recovered,
}

/// The result of the command.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RecoveryView {
    pub(super) state: State,
    pub(super) cluster_id: String,
    /// `None` in a cluster with one ring.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ring: Option<String>,
    /// The other rings in which a shard has no majority.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) rings_without_majority: Vec<String>,
    /// The rings whose voters are all named as lost, and may be only cut off.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) silent_rings: Vec<String>,
    pub(super) lost: Vec<u64>,
    /// The groups without a majority, in ring order.
    pub(super) groups: Vec<GroupView>,
    /// Number of the ring's shards that keep their majority.
    pub(super) shards_intact: usize,
    /// The ring's arcs that begin empty, as `restore --arc` takes them.
    pub(super) emptied: Vec<String>,
    /// For each shard that has any, the locks and records of unfinished batches.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) pending_batch_parts: BTreeMap<u64, u64>,
    /// What the backups and the standby hold beyond the survivors.
    #[serde(flatten)]
    pub(super) comparison: Comparison,
    #[serde(skip)]
    pub(super) kept: Kept,
}

/// A group without a majority, and its survivor.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupView {
    /// Its id before the recovery.
    shard: u64,
    /// Its ring, if that is another than the recovered one.
    #[serde(skip_serializing_if = "Option::is_none")]
    ring: Option<String>,
    /// `None` for the meta group.
    arc: Option<String>,
    node: u64,
    /// 0 if the group begins empty.
    replica: u64,
    /// `None` once the recovery has removed the replica.
    last_index: Option<u64>,
    /// The same, and also if it has applied no write.
    last_write_ms: Option<u64>,
    /// Whether a comparison has found that the survivor differs from two others.
    differs: bool,
}

impl RecoveryView {
    pub(super) fn of(plan: &v1::RecoveryPlan, survey: &Survey) -> RecoveryView {
        let map = plan.map.as_ref().unwrap_or(&survey.map);
        let other_ring = |shard: u64| {
            Some(rings::of_shard(map, shard)).filter(|ring| shard != 0 && *ring != plan.ring)
        };
        let group = |survivor: &v1::Survivor| {
            let arc = Arc::new(survivor.start, survivor.end).filter(|_| survivor.shard != 0);
            let node = survey.nodes.get(&survivor.node);
            let mut replicas = node.into_iter().flat_map(|node| &node.report.replicas);
            let replica = replicas.find(|replica| replica.replica == survivor.replica);
            GroupView {
                shard: survivor.shard,
                ring: other_ring(survivor.shard).map(|ring| rings::name(map, ring).to_owned()),
                arc: arc.map(|arc| arc.to_string()),
                node: survivor.node,
                replica: survivor.replica,
                last_index: replica.map(|replica| replica.last_index),
                last_write_ms: replica.map(|replica| replica.clock_ms).filter(|ms| *ms > 0),
                differs: survey.differing.contains(&survivor.replica),
            }
        };
        let is_planned = |id: u64| plan.survivors.iter().any(|survivor| survivor.shard == id);
        let empty = plan
            .survivors
            .iter()
            .filter(|it| it.replica == 0 && it.shard != 0 && other_ring(it.shard).is_none());
        let stored = || survey.nodes.values().filter_map(|node| node.report.unfinished.as_ref());
        let state = match stored().any(|it| it.id == plan.id) {
            true => State::Unfinished,
            false if plan.survivors.is_empty() && stored().next().is_none() => State::NotNeeded,
            false => State::Planned,
        };
        RecoveryView {
            state,
            cluster_id: map.cluster_id.clone(),
            ring: rings::has_several(map).then(|| rings::name(map, plan.ring).to_owned()),
            rings_without_majority: rings_without_majority(survey, plan.ring),
            silent_rings: silent_rings(map, &plan.lost.iter().copied().collect()),
            lost: plan.lost.clone(),
            groups: plan.survivors.iter().map(group).collect(),
            shards_intact: rings::shards(map, plan.ring).filter(|it| !is_planned(it.id)).count(),
            emptied: empty.map(|it| format!("{:x}-{:x}", it.start, it.end)).collect(),
            pending_batch_parts: pending_batch_parts(survey, plan.ring),
            comparison: Comparison::default(),
            kept: Kept::of(plan, survey),
        }
    }

    /// Returns whether it rebuilds a shard with keys, and not only the meta group.
    pub(super) fn may_lose_keys(&self) -> bool {
        self.groups.iter().any(|group| group.shard != 0)
    }

    /// Formats the groups, and what their recovery may lose.
    pub(super) fn plan(&self) -> String {
        let have = shards_with_verb(&self.shards(), "has", "have").to_lowercase();
        let mut lines = vec![
            format!("Without {}, {have} no majority:\n", names(&self.lost)),
            render(COLUMNS, &self.groups, false, true),
        ];
        if self.may_lose_keys() {
            lines.push(
                "Each keeps what its survivor holds. Later writes are lost, and unacknowledged \
                 ones may appear.\nA lost write may have taken a lock. All watches end with \
                 VERSION_GONE,\nsubscriptions may get a gap, and backups begin anew."
                    .to_owned(),
            );
            lines.push("A recent batch over several shards may keep only some writes.".to_owned());
            for (shard, count) in &self.pending_batch_parts {
                lines.push(format!("Parts of unfinished batches on shard {shard}: {count}."));
            }
        }
        if self.groups.iter().any(|group| group.shard == 0) {
            let loss = "The latest changes of keyspaces, access rules and backups may be lost.";
            lines.push(loss.to_owned());
        }
        for group in self.groups.iter().filter(|group| group.replica == 0) {
            lines.push(match &group.arc {
                Some(arc) => format!("ALL keys in {arc} are lost: it begins empty."),
                None => "ALL records of backups, restores and erasures are lost.".to_owned(),
            });
        }
        for GroupView { shard, node, .. } in self.groups.iter().filter(|group| group.differs) {
            lines.push(format!(
                "The survivor of shard {shard} on n{node} differed from two other replicas. Its \
                 keys may be wrong,\nand new copies will equal it: check them against a backup."
            ));
        }
        if self.shards_intact > 0 {
            let keep = plural(self.shards_intact, "other shard keeps", "other shards keep");
            lines.push(format!("{keep} all keys."));
        }
        if self.may_lose_keys() {
            lines.push(String::new());
            lines.extend(self.compared().iter().map(|line| printable(line)));
        }
        lines.extend(self.ring_lines().iter().map(|line| printable(line)));
        if self.state == State::Unfinished {
            lines.push("This recovery has begun, and can only be finished.".to_owned());
        }
        lines.join("\n")
    }

    /// Says what the recovery means for each ring, if there are several.
    fn ring_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for GroupView { shard, ring, .. } in &self.groups {
            lines.extend(ring.iter().map(|ring| {
                format!(
                    "Shard {shard} of ring {ring} is rebuilt too, because its split or merge would \
                     never end. Check it against that ring's backup."
                )
            }));
        }
        lines.dedup();
        for ring in &self.rings_without_majority {
            lines.push(format!("Ring {ring} lacks a majority too, and needs its own recovery."));
        }
        for ring in self.silent_rings.iter().filter(|_| self.state == State::Planned) {
            lines.push(format!(
                "No voter of ring {ring} answers. If the link is only cut, that ring PROBABLY \
                 STILL SERVES, and this recovery gives up all its keys on those nodes."
            ));
        }
        lines
    }

    /// Names the commands that recover the other rings, each with its newline.
    fn further_recoveries(&self) -> String {
        let lost = names(&self.lost);
        let line = |ring: &String| {
            let command = format!("coracle recover --ring {ring} --lost {lost} --dry-run");
            printable(&format!("Ring {ring} still lacks a majority: {command}")) + "\n"
        };
        self.rings_without_majority.iter().map(line).collect()
    }

    /// Formats the flag that takes a restore to the ring, with a space before it.
    fn ring_flag(&self) -> String {
        self.ring.as_ref().map(|ring| format!(" --ring {ring}")).unwrap_or_default()
    }

    /// Says what the command has done, and what comes next.
    pub(super) fn outcome(&self) -> String {
        let lost = names(&self.lost);
        match self.state {
            State::NotNeeded => format!(
                "{}Nothing to recover: without {lost}, every shard{} has a majority. Next: coracle \
                 doctor",
                self.further_recoveries(),
                self.ring
                    .as_ref()
                    .map(|ring| printable(&format!(" of ring {ring}")))
                    .unwrap_or_default()
            ),
            State::Planned | State::Unfinished => {
                "Dry run: nothing was changed. Next: run the command without --dry-run".to_owned()
            }
            State::Recovered => format!(
                "Recovered: {} again, from a single copy. Wipe the disks of {lost} before they \
                 start again.\n{}{}Next: start new nodes with --join, then: coracle doctor --wait \
                 1h",
                shards_with_verb(&self.shards(), "serves", "serve").to_lowercase(),
                self.ways_back().iter().map(|line| printable(line) + "\n").collect::<String>(),
                self.further_recoveries()
            ),
        }
    }

    /// Says what the backups and the standby hold beyond the survivors, or that it is unknown.
    fn compared(&self) -> Vec<String> {
        let Comparison { backups, standby } = &self.comparison;
        let mut lines: Vec<String> = backups.iter().map(|it| self.backup_line(it)).collect();
        lines.extend(backups.iter().filter(|it| it.superseded).map(|it| {
            format!(
                "Backup {} says that a standby or another recovery has REPLACED these nodes, so \
                 they may retire. See docs/disaster.md",
                it.url
            )
        }));
        if backups.is_empty() {
            lines.push(
                "No backup was compared. One may hold later writes: pass --backup URL.".into(),
            );
        }
        match standby {
            Some(standby) => lines.extend(self.standby_lines(standby)),
            // A cluster with several rings has none.
            None if self.ring.is_some() => {}
            None => lines.push(
                "No standby was compared. One may hold later writes: pass --standby CONTEXT."
                    .into(),
            ),
        }
        lines
    }

    fn backup_line(&self, backup: &BackupView) -> String {
        let (url, why) = (&backup.url, backup.error.as_deref().unwrap_or_default());
        let Some(version) = backup.version else {
            return format!("Backup {url} was not compared, and may hold later writes: {why}.");
        };
        let reaches = format!("Backup {url} reaches {}", timestamp(version_ms(version)));
        let back = "After the recovery, this command prints how to restore them.";
        match backup.later_writes {
            Some(0) if self.kept.arcs.is_empty() => format!("{reaches}."),
            Some(0) => format!("{reaches}, and holds no write that a survivor lacks."),
            Some(writes) => {
                let writes = count_of(writes, "write");
                format!("{reaches}, and HOLDS {writes} that no survivor has applied. {back}")
            }
            None => {
                format!("{reaches}, and MAY HOLD writes that the survivors lack ({why}). {back}")
            }
        }
    }

    fn standby_lines(&self, standby: &StandbyView) -> Vec<String> {
        let (name, why) = (&standby.name, standby.error.as_deref().unwrap_or_default());
        let Some(version) = standby.version else {
            return vec![format!("Standby {name} was not compared, and may be newer: {why}.")];
        };
        // It has only what its backup has, also of what it has yet to import.
        let followed = self.comparison.backups.iter().find(|it| it.url == standby.url);
        let is_newer = match followed.and_then(|backup| backup.later_writes) {
            Some(writes) => writes > 0,
            None => version > self.kept.version(),
        };
        if version == 0 || (!is_newer && self.emptied.is_empty()) {
            return vec![format!("Standby {name} holds no write that a survivor lacks.")];
        }
        let flag = if name.contains(':') { "--endpoints" } else { "--context" };
        let time = timestamp(version_ms(version));
        vec![
            format!(
                "Standby {name} has all writes up to {time}, and MAY BE NEWER than the survivors."
            ),
            "A failover keeps those, and loses what the other shards have taken since.".to_owned(),
            "To fail over instead, stop the remaining nodes, and run:".to_owned(),
            format!(
                "  coracle {flag} {} standby promote {} --lost --to URL2",
                shell_word(name),
                shell_word(&standby.url)
            ),
        ]
    }

    /// Names the commands that fill the empty arcs, and bring back the lost writes.
    fn ways_back(&self) -> Vec<String> {
        let backups = || self.comparison.backups.iter();
        let mut lines = Vec::new();
        if !self.emptied.is_empty() {
            let newest = backups().filter_map(|it| Some((it.version?, it.words.as_str()))).max();
            let (at, url) = newest.map_or(("TIME".into(), "URL"), |it| (it.0.to_string(), it.1));
            lines.push(format!(
                "To fill the empty shards: coracle restore {url} --all --in-place --arc {} --at \
                 {at}{}",
                self.emptied.join(","),
                self.ring_flag()
            ));
        }
        if self.kept.arcs.is_empty() {
            return lines;
        }
        if backups().next().is_none() {
            lines.push("No backup is known. If there is one, coracle backup ls URL shows".into());
            lines.push("the moment that may hold lost writes: see docs/disaster.md".into());
        }
        for backup in backups().filter(|backup| backup.later_writes != Some(0)) {
            lines.extend(self.way_back(backup));
        }
        lines
    }

    fn way_back(&self, backup: &BackupView) -> Vec<String> {
        let BackupView { url, words, keyspaces, .. } = backup;
        let Some(version) = backup.version.filter(|_| !backup.arcs.is_empty()) else {
            return vec![
                format!(
                    "Backup {url} could not be read. For the moment that may hold lost writes:"
                ),
                format!("  coracle backup ls {}", shell_word(url)),
            ];
        };
        let mut lines = vec![format!("Backup {url} may hold lost writes.")];
        if backup.has_deltas || !keyspaces.is_empty() {
            lines[0].push_str(" To list them:");
            let after = self.kept.version().max(VERSION_MIN);
            let unknown = keyspaces.is_empty().then_some("NAME");
            lines.extend(keyspaces.iter().map(String::as_str).chain(unknown).map(|name| {
                format!(
                    "  coracle backup changes {words} -k {name} --after {after} --before {version}"
                )
            }));
        }
        lines.push("To bring back the keys that are absent, also those deleted since:".to_owned());
        let flag = self.ring_flag();
        for name in &backup.lost_keyspaces {
            lines.push(format!("  coracle restore {words} -k {name} --at {version}{flag}"));
        }
        let arcs = arc_words(&backup.arcs);
        lines.push(format!(
            "  coracle restore {words} --all --in-place --arc {arcs} --at {version}{flag}"
        ));
        lines.push("For lost overwrites and deletions, see docs/disaster.md".to_owned());
        if backup.later_erased > 0 {
            let keys = count_of(backup.later_erased, "erased key");
            lines.push(format!(
                "{keys} may be BACK in the cluster: repeat the latest coracle erase."
            ));
        }
        lines
    }

    fn shards(&self) -> Vec<u64> {
        let mut shards: Vec<u64> = self.groups.iter().map(|group| group.shard).collect();
        shards.dedup();
        shards
    }
}

/// Formats ascending arcs as `--arc` takes them, and joins neighbours.
fn arc_words(arcs: &[Arc]) -> String {
    let mut joined: Vec<(u64, u64)> = Vec::new();
    for arc in arcs {
        match joined.last_mut().filter(|last| last.1 == arc.start().0) {
            Some(last) => last.1 = arc.end(),
            None => joined.push((arc.start().0, arc.end())),
        }
    }
    joined.iter().map(|(start, end)| format!("{start:x}-{end:x}")).collect::<Vec<_>>().join(",")
}

/// Counts the parts of unfinished batches on the newest replica of each of a ring's shards. One
/// that keeps its majority counts too, because the home of its locks may have lost their
/// record.
fn pending_batch_parts(survey: &Survey, ring: u64) -> BTreeMap<u64, u64> {
    let mut replicas: Vec<_> = survey.nodes.values().flat_map(|it| &it.report.replicas).collect();
    replicas.retain(|it| it.ring == ring);
    replicas.sort_by_key(|it| (it.last_term, it.last_index));
    let mut counts = BTreeMap::new();
    for replica in replicas {
        counts.insert(replica.shard, replica.pending_batch_parts);
    }
    counts.retain(|_, count| *count > 0);
    counts
}
