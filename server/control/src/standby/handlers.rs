//! Answers the requests of `coracle standby` on the controller: records each step, then makes it
//! effective on the nodes.

use coracle_backup::BucketUrl;
use coracle_proto::reason::{Fault, Reason};
use coracle_proto::v1::change_standby_request::Step;
use coracle_proto::{limits, v1};
use coracle_raft::clock::HybridTime;
use prost::Message;
use v1::{ClusterRole, StandbyRecord};

use super::checks::{check_all_respond, clock_wait};
use super::confirm::Changed;
use super::follow::{self, check_follower};
use super::record::is_live;
use super::roles;
use crate::api::Api;

impl Api<'_> {
    /// Returns the cluster's role and record.
    pub(crate) async fn get_standby(&self) -> Result<v1::GetStandbyResponse, Fault> {
        Ok(v1::GetStandbyResponse { state: Some(state_of(self.records.load_standby().await?)) })
    }

    /// Answers a node's question: with nothing if the node may serve, or else
    /// with the encoded map. The error is retryable.
    pub(crate) fn answer_look(&self) -> Result<Vec<u8>, Fault> {
        if let Some(map) =
            self.controller.map.current().filter(|map| map.role() != ClusterRole::Primary)
        {
            return Ok(map.to_proto().encode_to_vec());
        }
        match self.controller.standby.is_clear_or_look() {
            true => Ok(Vec::new()),
            false => Err(Fault::new(Reason::NoQuorum, "the controller looks for a successor")),
        }
    }

    /// Performs one step.
    pub(crate) async fn change_standby(
        &self,
        request: v1::ChangeStandbyRequest,
    ) -> Result<v1::ChangeStandbyResponse, Fault> {
        let v1::ChangeStandbyRequest { fence, step } = request;
        let unknown = || Fault::invalid("step", "the step is missing or unknown to this version");
        let step = step.ok_or_else(unknown)?;
        let before = self.records.load_standby().await?;
        let mut stored = None;
        let changed = match step {
            Step::Follow(step) => self.begin_following(fence, step).await?,
            Step::Mirror(step) => self.mirror_keyspaces(fence, &step).await?,
            Step::Progress(step) => {
                self.as_follower(fence, |it, now_ms| follow::progress(it, &step, now_ms)).await?
            }
            Step::Decide(step) => {
                self.as_follower(fence, |it, now_ms| roles::decide(it, &step, now_ms)).await?
            }
            Step::Erasures(step) => {
                check_follower(&before.0, &before.1, fence)?;
                check_erasures(&step.erasures)?;
                self.records.merge_erasures(step.erasures).await?;
                before
            }
            Step::Open(step) => self.open_standby(fence, step, before).await?,
            Step::Abort(attempt) => {
                self.records.change_standby(|all, it| roles::abort(&all.map, it, attempt)).await?
            }
            Step::Retire(step) => self.retire_primary(&step, before).await?,
            Step::Reopen(0) if roles::is_superseded(&before.1) => {
                self.controller.reinstate().await?
            }
            Step::Reopen(attempt) => {
                let changing =
                    self.records.change_standby(|all, it| roles::reopen(&mut all.map, it, attempt));
                let changed = changing.await?;
                self.publisher.publish(&changed.0).await;
                changed
            }
            Step::CheckOpen(step) => self.check_open(&before.0, &step).await.map(|()| before)?,
            Step::CheckBackup(step) => self.check_backup(step).await.map(|()| before)?,
            Step::CheckRetire(name) => {
                self.check_retire(&before.0, &name).await.map(|()| before)?
            }
            Step::Store(step) => {
                check_follower(&before.0, &before.1, fence)?;
                limits::check_value(&step.state)?;
                self.records.store(&step).await?;
                before
            }
            Step::Load(_) => {
                follow::check_standby(&before.0)?;
                stored = self.records.load_stored().await?;
                before
            }
        };
        Ok(v1::ChangeStandbyResponse { state: Some(state_of(changed)), stored })
    }

    /// Edits the record for the latest follower. `edit` also gets the time.
    async fn as_follower(
        &self,
        fence: u64,
        edit: impl Fn(&mut StandbyRecord, u64) -> Result<(), Fault> + Send + Sync,
    ) -> Result<Changed, Fault> {
        let changing = self.records.change_standby(|all, record| {
            check_follower(&all.map, record, fence)?;
            edit(record, self.records.now_ms())
        });
        changing.await
    }

    async fn begin_following(&self, fence: u64, step: v1::FollowStep) -> Result<Changed, Fault> {
        // An invalid URL may be long, or hold credentials.
        let url = BucketUrl::parse(&step.url).map(|url| url.to_string()).unwrap_or_default();
        let step = v1::FollowStep { url, ..step };
        let responsive = self.controller.restore.responsive_nodes().await?;
        let changing =
            self.records.change_standby(|all, it| follow::follow(&mut all.map, it, fence, &step));
        let changed = changing.await?;
        self.controller.confirm_map(&changed.0, &responsive).await?;
        Ok(changed)
    }

    async fn mirror_keyspaces(&self, fence: u64, step: &v1::MirrorStep) -> Result<Changed, Fault> {
        let responsive = self.controller.restore.responsive_nodes().await?;
        let changing = self.records.change_standby(|all, it| follow::mirror(all, it, fence, step));
        let changed = changing.await?;
        self.controller.confirm_map(&changed.0, &responsive).await?;
        Ok(changed)
    }

    async fn open_standby(
        &self,
        fence: u64,
        step: v1::OpenStep,
        (map, record): Changed,
    ) -> Result<Changed, Fault> {
        if map.role() == ClusterRole::Primary && record.opened != 0 && record.fence == fence {
            self.publisher.publish(&map).await;
            return Ok((map, record));
        }
        let opening_ms = roles::opening_ms(&map, &record, fence)?;
        tokio::time::sleep(clock_wait(opening_ms, self.records.now_ms())?).await;
        // First, so that no node serves the keys under the standby's own policy.
        if let Some(policy) = step.policy {
            let ids = map.keyspaces.iter().filter(|it| is_live(it)).map(|it| it.id).collect();
            self.controller.access.adopt_policy(policy, ids).await?;
        }
        let version = self.controller.fix_on_all_shards(HybridTime::at_ms(opening_ms).0).await?;
        let changing = self.records.change_standby(|all, it| roles::open(all, it, fence, version));
        let changed = changing.await?;
        tracing::warn!(primary = changed.0.continues.as_str(), "the standby was promoted");
        self.publisher.publish(&changed.0).await;
        Ok(changed)
    }

    async fn retire_primary(
        &self,
        step: &v1::RetireStep,
        (map, record): Changed,
    ) -> Result<Changed, Fault> {
        let responsive = self.controller.restore.responsive_nodes().await?;
        let is_confirmed = record.retirement.is_some_and(|it| it.final_version != 0);
        if !is_confirmed {
            check_all_respond(&map, &responsive)?;
        }
        let changing = self.records.change_standby(|all, it| roles::retire(&mut all.map, it, step));
        let changed = changing.await?;
        if changed.1.retirement.as_ref().is_some_and(|it| it.final_version != 0) {
            return Ok(changed);
        }
        check_all_respond(&changed.0, &responsive)?;
        self.controller.confirm_retirement(&changed.0, step.attempt, &responsive).await
    }
}

fn check_erasures(erasures: &[v1::Erasure]) -> Result<(), Fault> {
    let is_valid = |it: &v1::Erasure| {
        it.keyspace.is_some()
            && it.prefix_hash.len() == 32
            && (1..=limits::KEY_BYTES_MAX).contains(&(it.prefix_length as usize))
    };
    if erasures.len() <= limits::BATCH_OPERATIONS_MAX && erasures.iter().all(is_valid) {
        return Ok(());
    }
    let message = "send at most 1,000 erasures, each with its keyspace, length and SHA-256";
    Err(Fault::invalid("erasures", message))
}

fn state_of((map, record): Changed) -> v1::StandbyState {
    v1::StandbyState {
        cluster_id: map.cluster_id,
        hash_seed: map.hash_seed,
        epoch: map.epoch,
        role: map.role,
        standby_of: map.standby_of,
        continues: map.continues,
        record: Some(record),
        keyspaces: map.keyspaces.into_iter().filter(is_live).collect(),
    }
}
