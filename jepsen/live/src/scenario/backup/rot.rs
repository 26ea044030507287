//! Runs the test `rot`: damages each object of a real backup in a folder, without and with a key.
//! `verify`, `export` and `restore` must then name the object or give exactly the right data, and a
//! failed restore must leave its keyspace unserved.
//!
//! A backup has two bases with the same keys and different values, so that one cannot pass for the
//! other. The commands select the newest.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use coracle_backup::Keys;
use coracle_backup::base::Base;
use coracle_client::ErrorKind;

use super::damage::{self, Case, Data, Objects, Verdict};
use super::extras::{self, KEY_FILE, Run};
use super::forgery::forge;
use super::load::{DEFAULT, Ledgers, fill, value};
use super::reading;
use crate::cluster::operator::{Finished, Operator};
use crate::cluster::process::Setup;
use crate::testbed::Testbed;
use crate::testbed::contents::{Allowed, Contents, disallowed, scan};

const SHARDS: u32 = 2;
/// Enough data for two blocks in each data file.
const KEYS: usize = 160;
const VALUE_BYTES: usize = 4 << 10;

const FOREIGN_KEY_FILE: &str = "foreign.key";
const EXPORT_FILE: &str = "export.tsv";
/// The exit code of a Rust program that panics.
const PANICKED: i32 = 101;

/// An intact backup and what it holds.
struct Sample {
    /// The backup's folder.
    path: PathBuf,
    /// The arguments that name the backup and its key.
    source: String,
    objects: Objects,
    older: Base,
    newest: Base,
    /// The data of the older and of the newest base.
    written: [Allowed; 2],
}

/// A command, and the data that it delivered unless it failed.
type Outcome = (Finished, Option<Data>);

/// Runs the test and returns whether it passed.
pub(super) async fn run(operator: Operator, run: Run) -> Result<bool, String> {
    let folder = run.create_folder()?;
    let settings = vec![format!("backup.allow={folder}")];
    let setup = Setup { nodes: 1, shards: SHARDS, settings, ..Setup::default() };
    let mut testbed = extras::start(operator, setup, run).await?;
    let steps = steps(&mut testbed, &folder).await;
    Ok(testbed.finish(steps).await)
}

async fn steps(testbed: &mut Testbed<Run>, folder: &str) -> Result<(), String> {
    let plain = Sample::create(testbed, folder, "plain", &Keys::default()).await?;
    plain.damage_all(testbed, Vec::new()).await?;

    let keys = testbed.extras.create_key(KEY_FILE)?;
    let flag = format!("--set=backup.keys={}", testbed.extras.dir.join(KEY_FILE).display());
    testbed.cluster.terminate(0).await?;
    testbed.cluster.set_command(0, &testbed.operator.program, vec![flag]);
    testbed.cluster.restart(0)?;
    testbed.cluster.wait_ready(0).await?;
    let sealed = Sample::create(testbed, folder, "encrypted", &keys).await?;
    let forgeries = sealed.forgeries(testbed).await?;
    sealed.damage_all(testbed, forgeries).await
}

impl Sample {
    /// Writes data and takes a base, twice. The node must encrypt with `keys`.
    async fn create(
        testbed: &mut Testbed<Run>,
        folder: &str,
        name: &str,
        keys: &Keys,
    ) -> Result<Sample, String> {
        let mut written = [Allowed::new(), Allowed::new()];
        for allowed in &mut written {
            let entry =
                |number| (format!("key{number}"), value(&mut testbed.extras.rng, VALUE_BYTES));
            let entries: Vec<_> = (0..KEYS).map(entry).collect();
            allowed.extend(entries.iter().cloned().map(|(key, value)| (key, vec![Some(value)])));
            fill(testbed.cluster.client(), DEFAULT, entries, &Ledgers::default()).await?;
            testbed.operator.run(&format!("backup create {name} --to {folder}")).await?;
        }
        // The node must not touch the folder while it is damaged.
        testbed.operator.run(&format!("backup end {name} --yes")).await?;
        let url = format!("{folder}/{name}");
        let source =
            if keys.is_empty() { url.clone() } else { format!("{url} --key-file {KEY_FILE}") };
        // Its record is one more object to damage.
        testbed.operator.run(&format!("backup verify {source}")).await?;
        let bases = reading::bases(&url, Vec::new(), keys).await?;
        let [older, newest] = <[Base; 2]>::try_from(bases)
            .map_err(|bases| format!("{url} has {} bases instead of 2", bases.len()))?;
        let (path, mut objects) = (PathBuf::from(&url), Objects::new());
        read_folder(&path, "", &mut objects).map_err(|error| format!("{url}: {error}"))?;
        testbed.say(&format!("the {name} backup has {} objects", objects.len()));
        Ok(Sample { path, source, objects, older, newest, written })
    }

    /// Plans the cases with forged objects. A forged base must be readable with its own key, which
    /// also shows that wrong data are noticed.
    async fn forgeries(&self, testbed: &mut Testbed<Run>) -> Result<Vec<Case>, String> {
        let foreign = testbed.extras.create_key(FOREIGN_KEY_FILE)?;
        let mut cases = Vec::new();
        for (kind, keys, flags) in [
            ("forged without a key", Keys::default(), String::new()),
            ("forged with a foreign key", foreign, format!("--key-file {FOREIGN_KEY_FILE}")),
        ] {
            let forged = forge(&self.newest, &keys).await.map_err(|error| error.to_string())?;
            self.store(&forged)?;
            let (_, data) =
                self.export(testbed, &format!("{} {flags}", self.path.display())).await?;
            let claim = format!("negative control: a base {kind} is well-formed and wrong");
            testbed.require(&claim, data == Some(Data::Wrong));
            self.store(&self.objects)?;
            cases.extend(damage::plan_forgeries(kind, &forged));
        }
        Ok(cases)
    }

    /// Tries the intact backup, each planned damage, and the `extra` cases.
    async fn damage_all(&self, testbed: &mut Testbed<Run>, extra: Vec<Case>) -> Result<(), String> {
        let bases = [self.older.folder(), self.newest.folder()];
        let mut cases = vec![Case { kind: "intact", edits: Vec::new() }];
        cases.extend(damage::plan(
            &self.objects,
            bases,
            testbed.extras.quick,
            &mut testbed.extras.rng,
        ));
        cases.extend(extra);
        let mut tally = BTreeMap::<&str, BTreeMap<Verdict, u32>>::new();
        for case in &cases {
            self.store(&case.applied_to(&self.objects))?;
            let outcomes = [
                self.verify(testbed).await?,
                self.export(testbed, &self.source).await?,
                self.restore(testbed).await?,
            ];
            for (finished, data) in outcomes {
                let verdict = match finished.code {
                    None | Some(PANICKED) => Err("crashed or hung"),
                    Some(_) => case.judge(self.newest.folder(), data, &finished.output()),
                };
                match verdict {
                    Ok(it) => *tally.entry(case.kind).or_default().entry(it).or_default() += 1,
                    Err(why) => testbed.violation(format!("{}\n{why}: {finished}", case.text())),
                }
            }
        }
        tally.iter().for_each(|(kind, verdicts)| println!("{kind:>36}: {verdicts:?}"));
        testbed.say(&format!("tried {} cases with three commands each", cases.len()));
        self.store(&self.objects)
    }

    async fn verify(&self, testbed: &Testbed<Run>) -> Result<Outcome, String> {
        let finished = testbed.operator.attempt(&format!("backup verify {}", self.source)).await?;
        let data = (finished.code == Some(0)).then_some(Data::Verified);
        Ok((finished, data))
    }

    async fn export(&self, testbed: &mut Testbed<Run>, source: &str) -> Result<Outcome, String> {
        let arguments = format!("backup export {source} {EXPORT_FILE}");
        let finished = testbed.operator.attempt(&arguments).await?;
        let path = testbed.operator.file(EXPORT_FILE);
        let data = (finished.code == Some(0))
            .then(|| reading::export(&path).map_or(Data::Wrong, |found| self.classify(&found)));
        let had_file = fs::remove_file(&path).is_ok();
        if had_file && data.is_none() {
            testbed.violation(format!("a failed export left its file: {finished}"));
        }
        Ok((finished, data))
    }

    /// Restores into a new keyspace, reads it, and deletes it.
    async fn restore(&self, testbed: &mut Testbed<Run>) -> Result<Outcome, String> {
        let name = format!("copy-{:x}", testbed.extras.rng.next_u64());
        let arguments = format!("restore {} -k {DEFAULT} --as {name}", self.source);
        let finished = testbed.operator.attempt(&arguments).await?;
        let client = testbed.cluster.client().clone();
        let data = if finished.code == Some(0) {
            Some(self.classify(&scan(&client, &name).await?))
        } else {
            let refusal = client.keyspace(&name).get("key0").await.err().map(|error| error.kind());
            if !matches!(refusal, Some(ErrorKind::KeyspaceClosed | ErrorKind::NotFound)) {
                testbed.violation(format!("a get has the error {refusal:?} after {finished}"));
            }
            None
        };
        // This also ends an unfinished restore, of which a cluster allows only a few.
        let (admin, failed) = (client.admin(), |error| format!("delete {name}: {error}"));
        for keyspace in admin.keyspaces().await.map_err(failed)? {
            if keyspace.name == name {
                admin.delete_keyspace(&keyspace, false).await.map_err(failed)?;
            }
        }
        Ok((finished, data))
    }

    fn classify(&self, found: &Contents) -> Data {
        match self.written.each_ref().map(|allowed| disallowed(allowed, found).is_empty()) {
            [_, true] => Data::Newest,
            [true, _] => Data::Older,
            _ => Data::Wrong,
        }
    }

    /// Replaces the contents of the backup's folder.
    fn store(&self, objects: &Objects) -> Result<(), String> {
        let store = || -> io::Result<()> {
            fs::remove_dir_all(&self.path)?;
            for (name, content) in objects {
                let path = self.path.join(name);
                fs::create_dir_all(path.parent().unwrap_or(&self.path))?;
                fs::write(path, content)?;
            }
            Ok(())
        };
        store().map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

/// Adds the files below `dir` to `objects`, with `prefix` before their names.
fn read_folder(dir: &Path, prefix: &str, objects: &mut Objects) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            read_folder(&entry.path(), &format!("{name}/"), objects)?;
        } else {
            objects.insert(name, fs::read(entry.path())?.into());
        }
    }
    Ok(())
}
