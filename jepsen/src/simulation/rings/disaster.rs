//! Destroys a region, and brings its rings back with the real commands, while the users of the other
//! region go on.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_jepsen_check::ledger::contents;
use coracle_proto::feed_keys::{QUEUES, name_in};
use tokio::time::Instant;

use super::Story;
use super::user::Users;
use super::world::{FOUNDERS, Region, Ring};
use crate::disaster::eventually;

/// The values of a ring, by keyspace and key.
type Values = BTreeMap<(String, String), Bytes>;

impl Story<'_> {
    /// Destroys a region of an idle cluster. Each ring's backup has all writes at its `versions`.
    pub(super) async fn destroy(&self, lost: Region, versions: Vec<u64>) -> Result<(), String> {
        let (cluster, kept, mut users) = (&self.run.cluster, lost.other(), Users::new());
        let mut before = Vec::new();
        for ring in lost.rings() {
            before.push(self.values(*ring).await?);
        }
        for ring in kept.rings() {
            users.start(self, *ring, true).await?;
        }
        self.await_users(kept.rings()).await?;
        let name = |at| Some(format!("n{}", cluster.node(at)?.status().node?.id));
        let names: Vec<String> = lost.founders().filter_map(name).collect();

        self.count(&format!("{} destroyed", lost.name()));
        cluster.observer.stop();
        self.crash(lost.founders());
        self.observe(kept, Instant::now(), true, "after the other region is destroyed").await?;
        if lost == Region::Fra {
            // No node can join without the meta group.
            self.recover(Ring::Us, &names.join(","), "").await?;
        }
        self.boot(2 * FOUNDERS..3 * FOUNDERS).await?;
        self.await_joins().await?;
        for ring in lost.rings() {
            self.recover(*ring, &names.join(","), " --empty").await?;
        }
        for (ring, before) in lost.rings().iter().zip(before) {
            self.restore(*ring, versions[*ring as usize], &before).await?;
            users.start(self, *ring, false).await?;
        }
        // The meta group has lost its records of them.
        for ring in Ring::ALL.into_iter().filter(|_| lost == Region::Fra) {
            self.create_backup(ring).await?;
        }
        self.settle().await?;
        users.stop(self).await?;
        self.check_end(kept.rings()).await?;
        self.await_backups().await.map(drop)
    }

    async fn recover(&self, ring: Ring, lost: &str, flags: &str) -> Result<(), String> {
        let (map, endpoints) = (self.map()?, self.endpoints());
        let line = format!(
            "recover --ring {ring} --lost {lost}{flags} --yes-i-mean {} --endpoints {endpoints}",
            map.cluster_id()
        );
        self.operator.insist("a ring can be recovered", &line).await.map(drop)
    }

    /// Restores a ring, which must then have the values that it had `before`.
    async fn restore(&self, ring: Ring, version: u64, before: &Values) -> Result<(), String> {
        let ways = [("restore in place", "--in-place"), ("replacing restore", "--replace --yes")];
        let (name, flags) = ways[self.below(2) as usize];
        self.count(name);
        let (url, region, endpoints) = (ring.backup_url(), ring.home().name(), self.endpoints());
        let line = format!(
            "restore {url} --all {flags} --at {version} --region {region} --endpoints {endpoints}"
        );
        self.operator.insist("a ring can be restored", &line).await?;
        let after = self.values(ring).await?;
        // A restore in place skips the queues.
        let is_restored =
            |key: &&(String, String)| flags != ways[0].1 || !key.0.starts_with(QUEUES);
        let mut keys = before.keys().chain(after.keys()).filter(is_restored);
        match keys.find(|key| before.get(key) != after.get(key)) {
            Some(key) => Err(format!(
                "a restore brings a ring back: {key:?} was {:?}, and is {:?}",
                before.get(key),
                after.get(key)
            )),
            None => Ok(()),
        }
    }

    /// Reads what the users of a ring have written, with their dead tasks.
    async fn values(&self, ring: Ring) -> Result<Values, String> {
        let (client, mut values) = (self.client(ring)?, Values::new());
        for keyspace in [ring.users(), ring.notes(), name_in(QUEUES, ring.name())] {
            let scan = async || contents::scan(&client, &keyspace).await;
            let found = eventually(&format!("{ring} can be read"), scan).await?;
            values.extend(found.into_iter().map(|(key, it)| ((keyspace.clone(), key), it.value)));
        }
        client.close().await;
        Ok(values)
    }
}
