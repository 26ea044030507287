//! Provides a cluster, a controller and a backup in memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use coracle_backup::data::{FileWriter, Record};
use coracle_backup::delta::{
    self, ChangeWriter, DeltaName, DeltaWriter, Logged, NewDelta, Series, State,
};
use coracle_backup::erasures::Known;
use coracle_backup::location::Location;
use coracle_backup::manifest::{ArcEntry, FileList, Manifest};
use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, BucketUrl, Buckets, Keys, MemoryBuckets, layout};
use coracle_cli_base::args::{Cli, Command, Global};
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_client::admin::access::Grant;
use coracle_client::admin::{BeginRestore, OperationId, RestoreStep, UpdateRestore};
use coracle_client::testing::FakeCluster;
use coracle_client::{Client, EntityRule, Error, KeyValue, Keyspace};
use coracle_proto::credentials::Sha256;
use coracle_proto::v1::change_policy_request::Change;
use coracle_proto::{ring, v1};
use futures_util::TryStreamExt;
use tokio::sync::Notify;

use super::fake_loads::{FakeLoads, Script};
use crate::loads::Cluster;
use crate::restore::control::{Control, Recorded};
use crate::restore::plan::Options;
use crate::restore::prepare::{Prepared, prepare};
use crate::restore::ring::TargetRing;
use crate::restore::run::execute;
use crate::restore::stop::Stop;
use crate::restore::summary::Summary;

const URL: &str = "/backups/main";
pub(super) const CLUSTER: &str = "source";

/// More than one group of arcs.
const ARCS: u64 = 10;
const RECORDS_PER_FILE: usize = 3;

/// The ids of the backup's keyspaces.
pub(super) const ORDERS: u32 = 6;
pub(super) const USERS: u32 = 7;

pub(super) struct Fixture {
    pub(super) cluster: FakeCluster,
    pub(super) client: Client,
    pub(super) buckets: MemoryBuckets,
    pub(super) bucket: Arc<dyn Bucket>,
    /// The keys of the next objects, and of the command.
    pub(super) keys: Keys,
    /// The cluster's time at the start.
    pub(super) now_ms: u64,
    /// The unfinished restore, and its position.
    job: RefCell<Option<(BeginRestore, Bytes)>>,
    pub(super) updates: RefCell<Vec<UpdateRestore>>,
    pub(super) fences: RefCell<Vec<u64>>,
    pub(super) grants: RefCell<Vec<Grant>>,
    pub(super) erasures: RefCell<Vec<Known>>,
    /// The cluster's policy, which `changes` do not alter.
    pub(super) policy: RefCell<v1::Policy>,
    pub(super) changes: RefCell<Vec<Change>>,
    /// The keyspaces whose change log was switched off.
    pub(super) logs_off: RefCell<Vec<String>>,
    /// Ctrl-C follows the next report of this step, which is recorded unless it is the last one.
    pub(super) interrupt_at: Cell<Option<RestoreStep>>,
    pub(super) is_cancelled: Cell<bool>,
    /// The hour in which the series began that gets the next bases and deltas of [`CLUSTER`].
    pub(super) begun: Cell<u64>,
    /// Whether the next bases place records by their positions, instead of in turn.
    pub(super) has_real_arcs: Cell<bool>,
    loads: Arc<FakeLoads>,
    interrupt: Notify,
}

pub(super) fn parse(flags: &str) -> Option<Options> {
    let words = ["coracle", "restore", URL].into_iter().chain(flags.split_whitespace());
    let Cli { global, command } = Cli::try_parse_from(words).ok()?;
    let Command::Restore(args) = command else { return None };
    crate::restore::options(&args, &global).ok()
}

pub(super) fn record(keyspace: u32, key: &str, value: &str) -> Record {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    Record { keyspace, key, value, version: 1 << 16, expires_at_ms: 0 }
}

/// Returns the records `00` to `count - 1` of `users`.
pub(super) fn users(count: usize, value: &str) -> Vec<Record> {
    (0..count).map(|number| record(USERS, &format!("{number:02}"), value)).collect()
}

pub(super) fn keyspace(id: u32, name: &str) -> v1::Keyspace {
    let entity_rule = Some(EntityRule::Whole.into());
    v1::Keyspace { id, name: name.to_owned(), entity_rule, ..v1::Keyspace::default() }
}

pub(super) fn scope(id: u32, name: &str) -> Option<v1::KeyspaceRef> {
    Some(v1::KeyspaceRef { name: name.to_owned(), id })
}

pub(super) fn erasure(prefix: &str, erased_at_ms: u64) -> v1::Erasure {
    let prefix_hash = Bytes::copy_from_slice(&Sha256::of(prefix.as_bytes()).0);
    let (keyspace, prefix_length) = (scope(USERS, "users"), prefix.len() as u32);
    v1::Erasure { keyspace, prefix_length, prefix_hash, erased_at_ms }
}

/// Returns the state of a delta in which these keyspaces are logged without a gap.
pub(super) fn state(keyspaces: &[(u32, &str)]) -> State {
    State {
        cluster_id: CLUSTER.to_owned(),
        keyspaces: keyspaces.iter().map(|(id, name)| keyspace(*id, name)).collect(),
        logged: keyspaces.iter().map(|(id, _)| Logged { keyspace: *id, since: 0 }).collect(),
        ..State::default()
    }
}

impl Fixture {
    pub(super) async fn new() -> Fixture {
        Fixture::on(FakeCluster::shape().page_entries(7).start()).await
    }

    pub(super) async fn on(cluster: FakeCluster) -> Fixture {
        for name in ["orders", "users", "then"] {
            cluster.create_keyspace(name, EntityRule::Whole);
        }
        let client = cluster.client().await;
        client.get("time").await.unwrap();
        let buckets = MemoryBuckets::default();
        let bucket = buckets.open(&BucketUrl::parse(URL).unwrap()).unwrap();
        Fixture {
            now_ms: cluster.now_ms(),
            loads: Arc::new(FakeLoads::new(&cluster, &client, bucket.clone()).await),
            bucket,
            cluster,
            client,
            buckets,
            keys: Keys::default(),
            job: RefCell::default(),
            updates: RefCell::default(),
            fences: RefCell::default(),
            grants: RefCell::default(),
            erasures: RefCell::default(),
            policy: RefCell::default(),
            changes: RefCell::default(),
            logs_off: RefCell::default(),
            interrupt_at: Cell::default(),
            is_cancelled: Cell::default(),
            begun: Cell::default(),
            has_real_arcs: Cell::default(),
            interrupt: Notify::new(),
        }
    }

    pub(super) fn script(&self) -> MutexGuard<'_, Script> {
        self.loads.script.lock().unwrap()
    }

    /// Returns the time of an hour of the previous day.
    pub(super) fn hour(&self, hour: u64) -> u64 {
        self.now_ms - (24 - hour) * 3_600_000
    }

    /// Returns the series of [`CLUSTER`] that began in an hour.
    pub(super) fn series(&self, hour: u64) -> String {
        layout::series(self.hour(hour), CLUSTER)
    }

    fn folder(&self, hour: u64) -> String {
        layout::base(&self.series(self.begun.get()), self.hour(hour) << 16)
    }

    /// Puts a marker into the first series.
    pub(super) async fn supersede(&self, marker: Successor) {
        marker.put(&*self.bucket, &self.series(0), &self.keys, [0; 32]).await.unwrap();
    }

    pub(super) async fn location(&self) -> Location {
        Location::read(self.bucket.clone(), self.keys.clone()).await.unwrap()
    }

    /// Returns the URL of an arc's first file.
    pub(super) fn file(&self, hour: u64, arc: u64) -> String {
        self.bucket.url().object(&layout::data_file(&self.folder(hour), arc + 1, 1, 0))
    }

    pub(super) fn manifest(&self, hour: u64) -> String {
        self.bucket.url().object(&layout::manifest(&self.folder(hour)))
    }

    pub(super) fn add_base(&self, hour: u64, records: Vec<Record>) {
        self.add_base_with(hour, records, Manifest::default());
    }

    /// Writes a base with the further keyspaces and the other fields of `rest`. If that names a
    /// cluster, its series begins in this hour. The records go to the arcs in turn.
    pub(super) fn add_base_with(&self, hour: u64, mut records: Vec<Record>, rest: Manifest) {
        let (cluster_id, begun) = match rest.cluster_id.as_str() {
            "" => (CLUSTER.to_owned(), self.begun.get()),
            other => (other.to_owned(), hour),
        };
        let series = layout::series(self.hour(begun), &cluster_id);
        let folder = layout::base(&series, self.hour(hour) << 16);
        let (keys, mut arcs) = (self.keys.clone(), Vec::new());
        let put = |name: &str, bytes| self.buckets.insert(&self.bucket.url().object(name), bytes);
        records.sort_by_key(|record| (record.keyspace, record.key.clone()));
        for arc in 0..ARCS {
            let mut own: Vec<_> =
                records.iter().skip(arc as usize).step_by(ARCS as usize).collect();
            let (mut start, mut end) = (arc, (arc + 1) % ARCS);
            if self.has_real_arcs.get() {
                let real = ring::equal_arcs(ARCS as u32)[arc as usize];
                let place = |it: &Record| ring::position(rest.hash_seed, it.keyspace, &it.key);
                own = records.iter().filter(|it| real.contains(place(it))).collect();
                (start, end) = (real.start().0, real.end());
            }
            let mut list = FileList::default();
            for (n, chunk) in (0..).zip(own.chunks(RECORDS_PER_FILE)) {
                let name = layout::data_file(&folder, arc + 1, 1, n);
                let mut writer = FileWriter::new(name.clone(), &keys, [0; 32]);
                for it in chunk {
                    writer.push(it.keyspace, &it.key, &it.value, it.version, it.expires_at_ms);
                }
                let (bytes, entry) = writer.finish();
                put(&name, bytes);
                list.files.push(entry);
            }
            let (bytes, object) =
                list.seal(&layout::file_list(&folder, arc + 1, 1), &keys, [0; 32]);
            put(&object.name, bytes);
            arcs.push(ArcEntry::new(arc + 1, start, end, object, &list));
        }
        let mut keyspaces = vec![keyspace(USERS, "users"), keyspace(ORDERS, "orders")];
        keyspaces.extend(rest.keyspaces.iter().cloned());
        let manifest = Manifest {
            cluster_id,
            version: self.hour(hour) << 16,
            taken_at_ms: self.hour(hour),
            keyspaces,
            arcs,
            ..rest
        };
        let name = layout::manifest(&folder);
        put(&name, manifest.seal(&name, &keys, [0; 32]));
    }

    /// Writes the delta from the hour before up to this one, and returns its URL.
    pub(super) async fn add_delta(
        &self,
        hour: u64,
        state: State,
        changes: &[delta::Change],
    ) -> String {
        let series = self.series(self.begun.get());
        let name = DeltaName { from: self.hour(hour - 1) << 16, to: self.hour(hour) << 16 };
        let mut inline = Vec::new();
        changes.iter().for_each(|change| delta::encode(change, &mut inline));
        let new = NewDelta { name, state, inline: inline.into(), ..NewDelta::default() };
        let opened = Series::new(self.bucket.clone(), &series, self.keys.clone());
        DeltaWriter::new(opened).put(&new, [0; 32]).await.unwrap();
        self.bucket.url().object(&layout::delta(&series, name.from, name.to))
    }

    /// Writes such a delta with these change files, and returns their URLs.
    pub(super) async fn add_delta_with_files(
        &self,
        hour: u64,
        state: State,
        files: &[Vec<delta::Change>],
    ) -> Vec<String> {
        let (series, keys) = (self.series(self.begun.get()), self.keys.clone());
        let name = DeltaName { from: self.hour(hour - 1) << 16, to: self.hour(hour) << 16 };
        let (mut new, mut urls) = (NewDelta { name, state, ..NewDelta::default() }, Vec::new());
        for (number, changes) in (0..).zip(files) {
            let file_name = layout::change_file(&series, name.from, name.to, 1, number);
            let url = self.bucket.url().object(&file_name);
            let mut writer = ChangeWriter::new(file_name, &keys, [0; 32]);
            changes.iter().for_each(|change| writer.push(change));
            let (stored, file) = writer.finish();
            self.buckets.insert(&url, stored);
            new.files.push(file);
            urls.push(url);
        }
        let opened = Series::new(self.bucket.clone(), &series, keys);
        DeltaWriter::new(opened).put(&new, [0; 32]).await.unwrap();
        urls
    }

    pub(super) async fn prepare(&self, flags: &str) -> Result<Prepared, Failure> {
        let (backup, output) = (self.location().await, Output::new(&Global::default()));
        prepare(&self.client, self, &backup, &parse(flags).unwrap(), &output).await
    }

    pub(super) async fn execute(&self, prepared: Prepared) -> Result<Summary, Failure> {
        let output = Output::new(&Global::default());
        execute(&self.client, self, prepared, &output, pin!(self.interrupt.notified())).await
    }

    pub(super) async fn restore(&self, flags: &str) -> Result<Summary, Failure> {
        self.execute(self.prepare(flags).await?).await
    }

    pub(super) async fn put(&self, keyspace: &str, key: &'static str, value: &'static str) {
        self.client.keyspace(keyspace).put(key, value).await.unwrap();
    }

    pub(super) async fn contents(&self, keyspace: &str) -> BTreeMap<String, String> {
        let scan = self.client.keyspace(keyspace).scan(..).stream();
        let entries: Vec<KeyValue> = scan.try_collect().await.unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        entries.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect()
    }

    /// Replaces the recorded position of the unfinished restore.
    pub(super) fn set_position(&self, position: String) {
        self.job.borrow_mut().as_mut().unwrap().1 = position.into();
    }

    pub(super) fn last_step(&self) -> Option<RestoreStep> {
        self.updates.borrow().last().map(|update| update.step)
    }
}

impl Control for Fixture {
    async fn unfinished(&self) -> Result<Option<Vec<u64>>, Failure> {
        Ok(Some(self.job.borrow().iter().map(|(request, _)| request.version).collect()))
    }

    async fn begin(
        &self,
        request: &BeginRestore,
        _ring: &TargetRing,
    ) -> Result<Option<Recorded>, Failure> {
        let mut job = self.job.borrow_mut();
        let same = job.as_ref().filter(|(earlier, _)| earlier.fingerprint == request.fingerprint);
        let mut position = same.map(|(_, position)| position.clone());
        if !request.validate_only {
            *job = Some((request.clone(), position.get_or_insert_default().clone()));
            self.fences.borrow_mut().push(request.fence);
        }
        Ok(position.map(|position| Recorded { id: OperationId(1), position, ids: BTreeMap::new() }))
    }

    async fn update(&self, update: &UpdateRestore) -> Result<(), Stop> {
        if self.is_cancelled.get() {
            return Err(Stop::Superseded("restore 1 has ended".to_owned()));
        }
        let is_interrupted = self.interrupt_at.get() == Some(update.step);
        if !(is_interrupted && update.step == RestoreStep::Finish) {
            self.updates.borrow_mut().push(update.clone());
            let (request, _) = self.job.take().expect("a restore has begun");
            assert_eq!(update.fence, request.fence);
            if matches!(update.step, RestoreStep::Progress | RestoreStep::Pause) {
                self.job.replace(Some((request, update.position.clone())));
            }
        }
        if is_interrupted {
            self.interrupt_at.set(None);
            self.interrupt.notify_one();
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    fn cluster(&self) -> Arc<dyn Cluster> {
        self.loads.clone()
    }

    async fn restore_version(&self, _keyspace_id: u32, fence: u64) -> Result<u64, Failure> {
        assert_eq!(self.fences.borrow().last(), Some(&fence));
        // The writes that imitate imports do not raise the clock to the loads' versions.
        self.cluster.advance(Duration::from_millis(10));
        self.client.put("version", "").await.unwrap();
        self.cluster.advance(Duration::from_millis(10));
        Ok(self.client.get("version").await.unwrap().unwrap().version.0)
    }

    async fn erasures(&self) -> Result<Option<Vec<Known>>, Failure> {
        Ok(Some(self.erasures.borrow().clone()))
    }

    async fn grant(&self, grants: &[Grant]) -> Result<Vec<String>, Failure> {
        self.grants.borrow_mut().extend_from_slice(grants);
        Ok(Vec::new())
    }

    async fn policy(&self) -> Result<Option<v1::Policy>, Failure> {
        Ok(Some(self.policy.borrow().clone()))
    }

    async fn change_policy(&self, change: &Change) -> Result<Vec<String>, Error> {
        let is_safeguard = matches!(change, Change::RevokeKey(_) | Change::SetAudit(_));
        assert_eq!(self.job.borrow().is_none(), is_safeguard, "before the closing, or the opening");
        self.changes.borrow_mut().push(change.clone());
        Ok(Vec::new())
    }

    async fn switch_log_off(&self, name: &str) -> Result<(), Error> {
        assert!(self.job.borrow().is_none(), "nodes cannot read closed subscriptions");
        self.logs_off.borrow_mut().push(name.to_owned());
        Ok(())
    }

    fn fenced(&self, name: &str, _fence: u64) -> Keyspace {
        self.client.keyspace(name)
    }
}
