//! Tests the commands that need no cluster on a backup in a temporary folder.

use std::fs;
use std::path::PathBuf;

use clap::Parser;
use coracle_backup::data::FileWriter;
use coracle_backup::delta::{
    self, Change, DeltaName, DeltaWriter, Logged, NewDelta, Series, State,
};
use coracle_backup::manifest::{ArcEntry, FileList, Manifest};
use coracle_backup::successor::{Recovery, Successor};
use coracle_backup::{Key, Keys, layout};
use coracle_cli_base::args::{At, Cli, Command, Format, Global, LocationArgs, SourceArgs};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{DAY_MS, Output};
use coracle_cli_base::source;
use coracle_client::EntityRule;
use coracle_proto::credentials::Sha256;
use coracle_proto::v1;
use tempfile::TempDir;

use super::spans::Timelines;
use super::{list, show};

pub(crate) const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

/// 2020-01-01T00:00:00Z.
const START_MS: u64 = 1_577_836_800_000;

/// A backup named `main`, with the keyspaces `default` and `users`.
pub(crate) struct Fixture {
    dir: TempDir,
    keys: Keys,
    /// The series that gets the next bases and deltas.
    series: String,
}

pub(crate) fn version(day: u64) -> u64 {
    (START_MS + day * DAY_MS) << 16
}

fn folder(day: u64) -> String {
    layout::base(&layout::series(START_MS, CLUSTER), version(day))
}

impl Fixture {
    /// Writes a base for each of the days.
    pub(crate) fn new(days: &[u64]) -> Fixture {
        let (dir, series) = (tempfile::tempdir().unwrap(), layout::series(START_MS, CLUSTER));
        let fixture = Fixture { dir, keys: Keys::default(), series };
        days.iter().for_each(|day| fixture.add_base(*day, Vec::new()));
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn object(&self, name: &str) -> PathBuf {
        self.path("main").join(name)
    }

    fn put(&self, name: &str, bytes: &[u8]) {
        fs::create_dir_all(self.object(name).parent().unwrap()).unwrap();
        fs::write(self.object(name), bytes).unwrap();
    }

    /// Writes a base with one file per record. The values name the day.
    fn add_base(&self, day: u64, erasures: Vec<v1::Erasure>) {
        let (folder, mut list) = (layout::base(&self.series, version(day)), FileList::default());
        let (expired, later) = (START_MS, 9_000_000_000_000);
        let records =
            [(1, "a/0", 0), (2, "a/1", 0), (2, "b/1", later), (2, "c/1", 0), (2, "d/1", expired)];
        for (n, (keyspace, key, expires_at_ms)) in (0..).zip(records) {
            let name = layout::data_file(&folder, 1, 7, n);
            let mut writer = FileWriter::new(name.clone(), &self.keys, [1; 32]);
            let value = format!("day{day}");
            writer.push(keyspace, key.as_bytes(), value.as_bytes(), version(0), expires_at_ms);
            let (bytes, entry) = writer.finish();
            self.put(&name, &bytes);
            list.files.push(entry);
        }
        let (bytes, object) = list.seal(&layout::file_list(&folder, 1, 7), &self.keys, [2; 32]);
        self.put(&object.name, &bytes);
        let keyspace = |id, name: &str| v1::Keyspace {
            id,
            name: name.to_owned(),
            entity_rule: Some(EntityRule::Whole.into()),
            ..v1::Keyspace::default()
        };
        let cluster_id = layout::parse_series(&self.series).unwrap();
        let manifest = Manifest {
            cluster_id: cluster_id.to_owned(),
            continues: if cluster_id == CLUSTER { "" } else { CLUSTER }.to_owned(),
            version: version(day),
            taken_at_ms: START_MS + day * DAY_MS,
            replicas: 3,
            nodes: 5,
            keyspaces: vec![keyspace(1, "default"), keyspace(2, "users")],
            erasures,
            arcs: vec![ArcEntry::new(1, 0, 0, object, &list)],
            ..Manifest::default()
        };
        let name = layout::manifest(&folder);
        self.put(&name, &manifest.seal(&name, &self.keys, [3; 32]));
    }

    /// Writes the delta that ends with a day. It puts the key `day<day>` into `users` at its end.
    pub(crate) async fn add_delta(&self, day: u64) {
        self.add_delta_with(day, Vec::new()).await;
    }

    /// The same, but with erasures it deletes that key.
    pub(crate) async fn add_delta_with(&self, day: u64, erasures: Vec<v1::Erasure>) {
        let (key, value) = (format!("day{day}").into(), erasures.is_empty().then(|| "v".into()));
        let (version, mut inline) = (version(day), Vec::new());
        delta::encode(&Change { keyspace: 2, key, value, version, expires_at_ms: 0 }, &mut inline);
        let entity_rule = Some(EntityRule::Whole.into());
        let users = v1::Keyspace { id: 2, name: "users".into(), entity_rule, ..Default::default() };
        let logged = vec![Logged { keyspace: 2, since: 0 }];
        let state = State { keyspaces: vec![users], logged, erasures, ..State::default() };
        let name = DeltaName { from: version - (DAY_MS << 16), to: version };
        let new = NewDelta { name, state, inline: inline.into(), ..NewDelta::default() };
        let bucket = source::locate(&self.location()).await.unwrap().bucket;
        let series = Series::new(bucket, &self.series, self.keys.clone());
        DeltaWriter::new(series).put(&new, [0; 32]).await.unwrap();
    }

    /// Puts a marker into the series.
    pub(crate) async fn supersede(&self, marker: Successor) {
        let bucket = source::locate(&self.location()).await.unwrap().bucket;
        marker.put(&*bucket, &self.series, &self.keys, [0; 32]).await.unwrap();
    }

    /// Returns the keys that `backup changes` lists.
    async fn changes(&self, flags: &str) -> Result<Vec<String>, Failure> {
        let output = Output::capturing(Format::Table);
        self.run_with(&format!("changes @main -k users {flags}"), &output).await?;
        let text = String::from_utf8(output.take_captured()).unwrap();
        Ok(text.split_whitespace().filter(|it| it.starts_with("day")).map(str::to_owned).collect())
    }

    /// Flips a bit of the file with the key `c/1`.
    fn damage(&self, day: u64) {
        let path = self.object(&layout::data_file(&folder(day), 1, 7, 3));
        let mut bytes = fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(path, bytes).unwrap();
    }

    /// Runs `coracle backup`. `@` in an argument stands for the temporary folder.
    async fn run(&self, line: &str) -> Result<(), Failure> {
        self.run_with(line, &Output::new(&Global::default())).await
    }

    async fn run_with(&self, line: &str, output: &Output) -> Result<(), Failure> {
        let dir = format!("{}/", self.dir.path().display());
        let words = format!("coracle backup {line}");
        let cli = Cli::try_parse_from(words.split(' ').map(|it| it.replace('@', &dir))).unwrap();
        let Command::Backup(command) = cli.command else { panic!("{line}") };
        super::run(command, &cli.global, output).await
    }

    async fn export(&self, flags: &str) -> String {
        self.run(&format!("export @main -k users @out.tsv {flags}")).await.unwrap();
        fs::read_to_string(self.path("out.tsv")).unwrap()
    }

    pub(crate) fn location(&self) -> LocationArgs {
        LocationArgs { url: self.path("main").display().to_string(), ..LocationArgs::default() }
    }

    async fn versions(&self) -> Vec<u64> {
        let location = source::locate(&self.location()).await.unwrap();
        location.bases.iter().map(|name| name.version).collect()
    }
}

#[tokio::test]
async fn export_writes_the_selected_base_keyspace_and_prefix() {
    let backup = Fixture::new(&[1, 2, 3]);
    fs::remove_file(backup.object(&layout::manifest(&folder(3)))).unwrap();
    let all = "a/1\tday2\nb/1\tday2\t9000000000000\nc/1\tday2\n";
    assert_eq!(backup.export("--format tsv").await, all);
    assert_eq!(backup.export("--prefix a --at 2020-01-02").await, "a/1\tday1\n");
    assert_eq!(backup.export(&format!("--prefix c/1 --base {}", version(1))).await, "c/1\tday1\n");
    assert!(backup.run("export @main @out.tsv --at 2020-01-01").await.is_err());
    let unknown = backup.run("export @main -k orders @out.tsv").await.unwrap_err();
    assert!(unknown.next.unwrap().ends_with("default, users"));
}

#[tokio::test]
async fn export_leaves_out_a_prefix_that_was_erased_later() {
    let backup = Fixture::new(&[1]);
    let erasure = v1::Erasure {
        keyspace: Some(v1::KeyspaceRef { name: "users".to_owned(), id: 2 }),
        prefix_length: 2,
        prefix_hash: Sha256::of(b"b/").0.to_vec().into(),
        erased_at_ms: START_MS + 2 * DAY_MS,
    };
    backup.add_base(3, vec![erasure]);
    assert_eq!(backup.export("--at 2020-01-02").await, "a/1\tday1\nc/1\tday1\n");
}

#[tokio::test]
async fn export_of_a_damaged_base_leaves_no_file() {
    let backup = Fixture::new(&[1]);
    backup.damage(1);
    let failure = backup.run("export @main -k users @out.tsv").await.unwrap_err();
    assert_eq!(failure.exit, Exit::Unhealthy);
    assert!(failure.what.contains(&layout::data_file(&folder(1), 1, 7, 3)), "{failure:?}");
    assert!(!backup.path("out.tsv").exists() && !backup.path("out.tsv.part").exists());
    assert_eq!(backup.export("--prefix a").await, "a/1\tday1\n", "other files are not read");
}

#[tokio::test]
async fn a_base_without_a_manifest_is_skipped_unless_it_was_complete() {
    for is_verified in [false, true] {
        let backup = Fixture::new(&[1, 2]);
        if is_verified {
            backup.run("verify @main").await.unwrap();
        }
        fs::remove_file(backup.object(&layout::manifest(&folder(2)))).unwrap();
        if !is_verified {
            assert_eq!(backup.export("--prefix a").await, "a/1\tday1\n", "it may be running");
            backup.put(&layout::sign_of_completion(&folder(2)), b"");
        }
        for line in ["export @main -k users @out.tsv", "verify @main"] {
            let failure = backup.run(line).await.unwrap_err();
            assert!(failure.exit == Exit::Unhealthy && failure.what.contains("was complete"));
        }
        backup.export(&format!("--base {} --at latest", version(1))).await;
        backup.export(&format!("--at {}", version(1))).await;
        backup.add_delta(2).await;
        assert!(backup.export("--prefix d").await.contains("day2"), "the deltas replace it");
    }
}

#[tokio::test]
async fn verify_records_only_a_success() {
    let backup = Fixture::new(&[1, 2]);
    let records = backup.object(&layout::verifications(&layout::series(START_MS, CLUSTER)));
    backup.damage(1);
    assert_eq!(backup.run("verify @main --all").await.unwrap_err().exit, Exit::Unhealthy);
    assert!(!records.exists());
    backup.run("verify @main").await.unwrap();
    assert_eq!(fs::read_dir(records).unwrap().count(), 1);
}

#[tokio::test]
async fn verify_passes_where_it_cannot_record() {
    let backup = Fixture::new(&[1]);
    backup.put(&layout::verifications(&layout::series(START_MS, CLUSTER)), b"not a folder");
    backup.run("verify @main").await.unwrap();
}

#[tokio::test]
async fn an_encrypted_backup_is_listed_without_its_key_and_read_with_it() {
    let (mut backup, key) = (Fixture::new(&[]), "0123456789abcdef".repeat(4));
    fs::write(backup.path("backup.key"), &key).unwrap();
    backup.keys = Keys::new(vec![Key::parse(key.as_bytes()).unwrap()]);
    backup.add_base(1, Vec::new());
    let views = list::views(&source::locate(&backup.location()).await.unwrap()).await.unwrap();
    assert!(views[0].state == "complete" && views[0].totals.is_none(), "{views:?}");
    assert_eq!(backup.run("verify @main").await.unwrap_err().exit, Exit::Denied);
    assert_eq!(backup.export("--prefix a --key-file @backup.key").await, "a/1\tday1\n");
}

#[tokio::test]
async fn a_base_from_before_encryption_is_read_with_the_erasures_of_later_ones() {
    let (mut backup, key) = (Fixture::new(&[1]), "0123456789abcdef".repeat(4));
    fs::write(backup.path("backup.key"), &key).unwrap();
    backup.keys = Keys::new(vec![Key::parse(key.as_bytes()).unwrap()]);
    let erasure = v1::Erasure {
        keyspace: Some(v1::KeyspaceRef { name: "users".to_owned(), id: 2 }),
        prefix_length: 2,
        prefix_hash: Sha256::of(b"b/").0.to_vec().into(),
        erased_at_ms: START_MS + 2 * DAY_MS,
    };
    backup.add_base(3, vec![erasure]);
    let (first, with_key) = ("--at 2020-01-02", "--at 2020-01-02 --key-file @backup.key");
    for (flags, exit) in [(first, Exit::Denied), (with_key, Exit::Unhealthy)] {
        let refused = backup.run(&format!("export @main -k users @out.tsv {flags}")).await;
        assert_eq!(refused.unwrap_err().exit, exit);
    }
    let exported = backup.export(&format!("{with_key} --allow-unencrypted")).await;
    assert_eq!(exported, "a/1\tday1\nc/1\tday1\n");
    assert!(backup.export(&format!("{first} --ignore-lost-keys")).await.contains("b/1"));
}

#[tokio::test]
async fn ls_tells_complete_bases_from_the_others() {
    let backup = Fixture::new(&[1, 2, 3]);
    backup.put(&layout::manifest(&folder(2)), b"garbage");
    fs::remove_file(backup.object(&layout::manifest(&folder(3)))).unwrap();
    let views = list::views(&source::locate(&backup.location()).await.unwrap()).await.unwrap();
    let states: Vec<&str> = views.iter().map(|view| view.state).collect();
    assert_eq!(states, ["complete", "unreadable", "incomplete"]);
    assert_eq!(views[0].totals.as_ref().map(|totals| totals.records), Some(5));
    let what = backup.run("ls @").await.unwrap_err().what;
    assert!(what.contains("add the backup's name") && what.ends_with("/main"), "{what}");
    let unfinished = backup.run(&format!("verify @main --base {}", version(3))).await.unwrap_err();
    assert_eq!(unfinished.exit, Exit::Unhealthy);
    assert!(unfinished.what.ends_with("manifest.crb is missing"), "{unfinished:?}");
}

#[tokio::test]
async fn ls_verify_and_rm_cover_the_deltas() {
    let (backup, folder) = (Fixture::new(&[1]), layout::series(START_MS, CLUSTER));
    let location = source::locate(&backup.location()).await.unwrap();
    let mut writer =
        DeltaWriter::new(Series::new(location.bucket.clone(), &folder, Keys::default()));
    for day in 1..4 {
        let name = DeltaName { from: version(day), to: version(day + 1) };
        writer.put(&NewDelta { name, ..NewDelta::default() }, [0; 32]).await.unwrap();
    }
    backup.run("verify @main").await.unwrap();
    location.bucket.delete(&layout::delta(&folder, version(2), version(3))).await.unwrap();
    assert_eq!(backup.run("verify @main").await.unwrap_err().exit, Exit::Unhealthy);
    let lines = [
        "restorable  2020-01-02T00:00:00.000Z to 2020-01-02T23:59:59.999Z",
        "gap         2020-01-03T00:00:00.000Z to the next base, in all keyspaces",
    ];
    assert_eq!(Timelines::read(&location).await.unwrap().lines(), lines);
    backup.run("rm @main --all --yes").await.unwrap();
    assert!(!backup.object(&layout::deltas(&folder)).exists());
}

#[tokio::test]
async fn changes_after_a_date_include_that_day_and_none_follow_the_deltas() {
    let backup = Fixture::new(&[1]);
    for day in [2, 3] {
        backup.add_delta(day).await;
    }
    assert_eq!(backup.changes("--after 2020-01-02").await.unwrap(), ["day2", "day3"]);
    assert_eq!(backup.changes("--after 2020-01-03").await.unwrap(), ["day3"]);
    assert_eq!(backup.changes("--after 2020-01-05").await.unwrap_err().exit, Exit::Precondition);
}

#[tokio::test]
async fn ls_and_changes_cover_both_sides_of_a_recovery() {
    let mut backup = Fixture::new(&[1]);
    let series = layout::series(START_MS + 3 * DAY_MS, CLUSTER);
    let (kept_upto, lost_before) = (version(2), version(3) + 1);
    let recovery = Some(Recovery { series: series.clone(), kept_upto, lost_before, lost: vec![2] });
    backup.supersede(Successor { recovery, ..Successor::standby(CLUSTER) }).await;
    // The last delta and base are from lost nodes.
    for day in [2, 3, 4] {
        backup.add_delta(day).await;
    }
    backup.add_base(7, Vec::new());
    assert_eq!(backup.changes("--after 2020-01-01").await.unwrap(), ["day2", "day3"]);
    backup.series = series;
    backup.add_base(5, Vec::new());
    backup.add_delta(6).await;
    assert_eq!(backup.changes("--after 2020-01-01").await.unwrap(), ["day2", "day3", "day6"]);

    let location = source::locate(&backup.location()).await.unwrap();
    let stale: Vec<bool> =
        list::views(&location).await.unwrap().iter().map(|it| it.stale).collect();
    assert_eq!(stale, [false, false, true]);
    let lost = format!("writes that it lost may be in --at {}", version(3));
    let lines = [
        "restorable  2020-01-02T00:00:00.000Z to 2020-01-03T23:59:59.999Z",
        "gap         2020-01-04T00:00:00.000Z to 2020-01-06T00:00:00.000Z, in all keyspaces",
        &format!("recovery    2020-01-04T00:00:00.000Z; {lost}"),
        "restorable  2020-01-06T00:00:00.000Z to 2020-01-06T23:59:59.999Z",
    ];
    assert_eq!(Timelines::read(&location).await.unwrap().lines(), lines);
    backup.run("verify @main --all").await.unwrap();
    assert!(backup.object(&layout::verifications(&backup.series)).exists());
}

#[tokio::test]
async fn a_drill_does_not_hide_the_cluster_that_it_claims_to_continue() {
    let mut backup = Fixture::new(&[1]);
    backup.add_delta(2).await;
    let drill = layout::series(START_MS + 3 * DAY_MS, "drill");
    let production = std::mem::replace(&mut backup.series, drill);
    backup.add_base(3, Vec::new());
    backup.add_base(4, Vec::new());
    assert_eq!(backup.export("--prefix a").await, "a/1\tday4\n", "the first cluster is lost");

    backup.series = production;
    for day in 3..=5 {
        backup.add_delta(day).await;
    }
    let refusal = backup.run("export @main -k users @out.tsv").await.unwrap_err();
    assert!(refusal.exit == Exit::Precondition && refusal.what.contains("two clusters"));
    let flags = format!("--prefix day5 --base {} --at latest", version(1));
    assert_eq!(backup.export(&flags).await, "day5\tv\n");
}

#[test]
fn show_leaves_a_small_default_number_of_shards_to_the_new_cluster() {
    let flags = |all_nodes_vote| [1, 3, 15, 16].map(|it| show::shards_flag(it, all_nodes_vote));
    assert_eq!(flags(false), [" --shards 1", "", "", " --shards 16"]);
    assert_eq!(flags(true), ["", "", "", " --shards 16"]);
}

#[tokio::test]
async fn show_prints_commands_that_parse() {
    let backup = Fixture::new(&[1]);
    let args = SourceArgs { location: backup.location(), ..SourceArgs::default() };
    let source = source::open(&args, &Output::new(&Global::default())).await.unwrap();
    let text = show::BaseView::of(&source, &args).text();
    let init = format!("--nodes 5 --shards 1 --voters 3 --closed --continues {CLUSTER}");
    assert!(text.contains(&init) && text.contains("2020-01-02T00:00:00Z"), "{text}");
    let commands: Vec<&str> = text.lines().filter(|it| it.starts_with("  coracle")).collect();
    assert_eq!(commands.len(), 2, "{text}");
    for command in commands {
        Cli::try_parse_from(command.split_whitespace()).unwrap();
    }
}

#[tokio::test]
async fn the_restore_that_show_prints_leaves_out_deltas_only_if_asked() {
    let (backup, first) = (Fixture::new(&[1]), version(1));
    for (base, at, ending) in [
        (None, None, "main --all".to_owned()),
        (None, Some(At::Version(version(2))), format!("main --at {} --all", version(2))),
        (Some(first), None, format!("main --base {first} --all")),
        (Some(first), Some(At::Latest), format!("main --base {first} --at latest --all")),
    ] {
        let args = SourceArgs { location: backup.location(), base, at, ..SourceArgs::default() };
        let source = source::open(&args, &Output::new(&Global::default())).await.unwrap();
        let text = show::BaseView::of(&source, &args).text();
        assert!(text.ends_with(&ending), "{text}");
    }
}

#[tokio::test]
async fn prune_and_rm_delete_only_what_they_name() {
    let backup = Fixture::new(&[1, 2, 3]);
    backup.run("prune @main --keep 12h --dry-run").await.unwrap();
    backup.run("rm @main --all --dry-run").await.unwrap();
    assert!(backup.run("rm @main --base 1 --yes").await.is_err());
    assert_eq!(backup.versions().await, [1, 2, 3].map(version));
    backup.run("prune @main --keep 12h").await.unwrap();
    assert_eq!(backup.versions().await, [2, 3].map(version));
    backup.run(&format!("rm @main --base {} --yes", version(3))).await.unwrap();
    assert_eq!(backup.versions().await, [version(2)]);
    backup.run("rm @main --all --yes").await.unwrap();
    assert!(backup.run("ls @main").await.unwrap_err().what.starts_with("there is no backup"));
}
