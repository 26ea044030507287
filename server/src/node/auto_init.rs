//! Runs init without an operator, as `cluster.bootstrap_expect` asks.
//!
//! `survey` decides whether a new cluster is safe. This file collects its input, stores the plan
//! and then takes the steps of a manual init, whose lock and adoption order settle any race with
//! one. After a crash it resumes the stored plan.

mod survey;

use std::sync::Arc;
use std::time::Duration;

use coracle_proto::peer::cluster_command::Kind;
use coracle_proto::peer::{KnownNode, Probe};
use coracle_proto::v1;
use coracle_server_base::identity::ClusterId;
use coracle_server_control as control;
use coracle_server_control::{CommandTarget, IdentityStore, InitError, InitOptions};
use futures_util::future::join_all;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::context::NodeContext;
use crate::rpc::admin::Operator;
use survey::{Survey, Verdict};

/// Interval between surveys, and between attempts at an init.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long the surveys must agree before an init. Members that are no seeds redial this node twice
/// a second, and so reveal their cluster meanwhile.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Wait for a node's answer: enough for the name lookup, the connection and the handshake.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Duration of one attempt at an init, after which its obstacle is logged.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

impl NodeContext {
    /// Spawns the automatic init, if it is enabled.
    pub(super) fn spawn_auto_init(self: &Arc<Self>) {
        if self.parts.config.cluster.bootstrap_expect == 0 {
            return;
        }
        let ctx = self.clone();
        let task = async move {
            ctx.stop.run_until_cancelled(ctx.auto_init()).await;
        };
        self.parts.exec.spawn("automatic init", Box::pin(task));
    }

    /// Returns whether the cluster is to form by itself and has not yet. The node is then not
    /// ready, so that a wait for ready nodes is a wait for the cluster.
    pub(super) fn awaits_auto_init(&self) -> bool {
        self.parts.config.cluster.bootstrap_expect > 0 && self.map.current().is_none()
    }

    async fn auto_init(&self) {
        if self.data_dir.plan().is_some() {
            // The init may have been finished or replaced while this node was down.
            sleep(SETTLE_TIME).await;
        } else {
            self.plan_when_safe().await;
        }
        while let Some(plan) = self.data_dir.plan() {
            match self.carry_out(&plan).await {
                Ok(warnings) => {
                    tracing::info!("initialized the cluster (cluster.bootstrap_expect)");
                    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
                    return;
                }
                Err(InitError::AlreadyInitialized) => return,
                Err(error) => tracing::warn!(%error, "the automatic init is unfinished; retrying"),
            }
            sleep(INTERVAL).await;
        }
    }

    /// Surveys the nodes until a plan is stored or a cluster exists.
    async fn plan_when_safe(&self) {
        let (mut safe_since, mut logged) = (None, String::new());
        let until_ms = self.parts.config.cluster.bootstrap_until_ms;
        while self.data_dir.node_identity().is_none() && self.data_dir.plan().is_none() {
            let outcome = match self.survey().await.verdict() {
                Verdict::ClusterExists(address) => {
                    tracing::info!(address, "found a cluster: no automatic init");
                    return;
                }
                Verdict::Wait(why) => Err(why),
                Verdict::Init(_) if until_ms.is_some_and(|end| self.parts.clock.now_ms() > end) => {
                    let why = "cluster.bootstrap_until has passed, so the data may have been lost: \
                               bring the disks back, restore a backup, or run coracle init for an \
                               empty cluster";
                    Err(why.to_owned())
                }
                Verdict::Init(nodes) => {
                    let since = *safe_since.get_or_insert_with(Instant::now);
                    match since.elapsed() >= SETTLE_TIME {
                        true => self.check_unclaimed(&nodes).await.and_then(|()| {
                            self.store_surveyed(nodes).map_err(|error| error.to_string())
                        }),
                        false => Ok(()),
                    }
                }
            };
            if let Err(why) = outcome {
                safe_since = None;
                if why != logged {
                    tracing::info!(why, "no cluster yet: the automatic init waits");
                    logged = why;
                }
            }
            if self.data_dir.plan().is_none() {
                sleep(INTERVAL).await;
            }
        }
    }

    async fn survey(&self) -> Survey {
        let cluster = &self.parts.config.cluster;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let seeds: Vec<_> = cluster
            .join
            .iter()
            .map(|it| self.transport.inquire(&it.to_string(), deadline))
            .collect();
        let seeds = cluster.join.iter().cloned().zip(join_all(seeds).await).collect();
        let mut survey = Survey {
            expected: cluster.bootstrap_expect as usize,
            local: self.transport.local_node(),
            seeds,
            others: Vec::new(),
            members: Vec::new(),
        };
        if survey.check_seeds().is_ok() {
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let unjoined = self.transport.unjoined();
            let inquiries: Vec<_> = unjoined
                .iter()
                .map(|it| self.transport.inquire(&it.peer_address, deadline))
                .collect();
            survey.others = unjoined.into_iter().zip(join_all(inquiries).await).collect();
        }
        survey.members = self.transport.join_targets();
        survey
    }

    /// Fails if a cluster claims one of the other `nodes`. Only that node knows who dials it.
    async fn check_unclaimed(&self, nodes: &[KnownNode]) -> Result<(), String> {
        let (commands, local) = (self.commands(), self.transport.local_node().peer_address);
        let probes = nodes.iter().filter(|node| node.peer_address != local).map(|node| {
            let target = CommandTarget::Address(node.peer_address.clone());
            commands.command(target, Kind::Probe(Probe::default()), ANSWER_TIMEOUT)
        });
        for reply in join_all(probes).await {
            let claim = reply?.error;
            if !claim.is_empty() {
                return Err(format!("{claim}. For a second, empty cluster: coracle init --force"));
            }
        }
        Ok(())
    }

    /// Stores the plan of a cluster of `nodes`, unless a manual init came first.
    fn store_surveyed(&self, nodes: Vec<KnownNode>) -> Result<(), InitError> {
        // A manual init can hold the lock for a minute, and the survey would be stale by then.
        let Ok(_guard) = self.init_lock.try_lock() else {
            return Err(InitError::Failed("a manual init is running".to_owned()));
        };
        if self.data_dir.node_identity().is_some() || self.data_dir.plan().is_some() {
            return Ok(());
        }
        let cluster_id = ClusterId::generate(&mut *self.rng.lock()).as_str().to_owned();
        control::store_new_plan(&*self.data_dir, nodes, (cluster_id, self.draw("hash seed")))
    }

    /// Takes the remaining steps of the stored plan. Returns warnings.
    async fn carry_out(&self, plan: &[u8]) -> Result<Vec<String>, InitError> {
        let member = match self.data_dir.node_identity() {
            Some(_) => Some(self.wait_for_member().await),
            None => None,
        };
        // A manual init may drop the plan meanwhile. No other plan must then be made without a
        // survey, and this node count prevents one.
        let options = InitOptions { nodes: u32::MAX, ..InitOptions::default() };
        let deadline = Instant::now() + ATTEMPT_TIMEOUT;
        let (_, warnings) = match (member, v1::ShardMap::decode(plan)) {
            // A replica proves that all nodes were adopted. Adopting them again could give an old
            // identity to a node that has lost its disk since.
            (Some(member), Ok(plan))
                if plan.cluster_id == member.identity.cluster_id
                    && !member.host.groups().is_empty() =>
            {
                let _guard = self.init_lock.lock().await;
                member.control.bootstrap(&plan, &options, deadline).await?
            }
            _ => self.init(options, deadline).await?,
        };
        Ok(warnings)
    }
}
