//! Tells a primary with its standby from unrelated clusters among a command's endpoints.

use coracle_client::Client;
use coracle_proto::v1::ClusterRole;
use futures_util::future::join_all;

use super::{CONNECT_TIMEOUT, PROBE_TIMEOUT, TIMEOUT_DEFAULT, Target};
use crate::args::Global;
use crate::failure::Failure;
use crate::quote::printable;

/// When a command gets a client that uses only a primary, and so follows a promotion.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Follow {
    /// Only if the endpoints are of several clusters. Otherwise the command stays with its cluster,
    /// even if that retires.
    AmongClusters,
    /// Also if only a primary answers. Its standby may be down or empty, or behind a load balancer.
    FromPrimary,
}

/// The endpoints that have named their cluster.
struct Answers(Vec<Answer>);

struct Answer {
    endpoint: String,
    cluster: String,
    is_primary: bool,
}

impl Target {
    /// Drops the endpoints of standbys and retired clusters, if a primary is among the others. Fails
    /// if endpoints of two clusters remain.
    pub async fn narrow_to_primary(mut self, global: &Global) -> Result<Target, Failure> {
        let mut answers = self.ask_endpoints(&self.client_lazy(global)?).await;
        if let Some(primary) = answers.0.iter().find(|it| it.is_primary) {
            // A node of the primary that is only ahead or behind in its role stays.
            let cluster = primary.cluster.clone();
            let is_other = |it: &Answer| !it.is_primary && it.cluster != cluster;
            for other in answers.0.iter().filter(|it| is_other(it)) {
                self.endpoints.retain(|endpoint| *endpoint != other.endpoint);
            }
            answers.0.retain(|it| !is_other(it));
        }
        self.refuse(answers.two_clusters(|_| true))?;
        Ok(self)
    }

    /// Fails if two responding endpoints belong to different clusters, whatever their roles.
    pub async fn check_one_cluster(&self, client: &Client) -> Result<(), Failure> {
        self.refuse(self.ask_endpoints(client).await.two_clusters(|_| true))
    }

    /// Returns `client`, or one that follows a promotion. Fails for endpoints of several primaries.
    pub(super) async fn choose_cluster(
        &self,
        client: Client,
        global: &Global,
        follow: Follow,
    ) -> Result<Client, Failure> {
        let answers = match follow {
            Follow::AmongClusters => self.ask_endpoints(&client).await,
            Follow::FromPrimary => self.ask_each(&client).await,
        };
        // A distant or busy primary does not answer in time.
        let may_be_primary = answers.0.is_empty() || answers.0.iter().any(|it| it.is_primary);
        let follows = follow == Follow::FromPrimary && may_be_primary;
        if !follows && answers.two_clusters(|_| true).is_none() {
            return Ok(client);
        }
        self.refuse(answers.two_clusters(|it| it.is_primary))?;
        let timeout = global.timeout.unwrap_or(TIMEOUT_DEFAULT);
        let builder = self.builder(global)?.primary_only().operation_timeout(timeout);
        let failed = |error: coracle_client::Error| Failure::call("reach the primary", &error);
        let client = builder.connect_lazy().map_err(failed)?;
        // A restarted primary withholds its map for some seconds, while it looks for a successor.
        let patience = if follows { TIMEOUT_DEFAULT } else { CONNECT_TIMEOUT };
        // Until it has a map, a client would also send its calls to the standby.
        client.ready(timeout.max(patience)).await.map_err(failed)?;
        Ok(client)
    }

    /// Asks the endpoints only if there are several, which may differ.
    async fn ask_endpoints(&self, client: &Client) -> Answers {
        if self.endpoints.len() < 2 { Answers(Vec::new()) } else { self.ask_each(client).await }
    }

    async fn ask_each(&self, client: &Client) -> Answers {
        let probes = self.endpoints.iter().map(|endpoint| {
            let admin = client.admin();
            async move {
                let answer = tokio::time::timeout(PROBE_TIMEOUT, admin.role_of(endpoint)).await;
                let (cluster, role) = answer.ok()?.ok()?;
                let is_primary = role == ClusterRole::Primary;
                Some(Answer { endpoint: endpoint.clone(), cluster, is_primary })
            }
        });
        Answers(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Fails for endpoints of two clusters. The command would use whichever answers first.
    fn refuse(&self, pair: Option<[&Answer; 2]>) -> Result<(), Failure> {
        let Some([first, second]) = pair else { return Ok(()) };
        let what = format!(
            "the endpoints {} belong to different clusters: {} to {}, {} to {}",
            self.describe(),
            first.endpoint,
            first.cluster,
            second.endpoint,
            second.cluster
        );
        Err(Failure::usage(printable(&what)).next(match first.is_primary && second.is_primary {
            true => {
                "pass the nodes of one cluster in --endpoints; to form one cluster, start empty \
                 nodes with --join and run coracle init once"
            }
            false => "pass the nodes of either the primary or its standby in --endpoints",
        }))
    }
}

impl Answers {
    /// Returns two selected answers that name different clusters.
    fn two_clusters(&self, select: impl Fn(&Answer) -> bool) -> Option<[&Answer; 2]> {
        let mut selected = self.0.iter().filter(|it| select(it));
        let first = selected.next()?;
        Some([first, selected.find(|it| it.cluster != first.cluster)?])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_another_cluster_but_no_second_primary() {
        let answer = |cluster: &str, is_primary| Answer {
            endpoint: String::new(),
            cluster: cluster.to_owned(),
            is_primary,
        };
        let mut answers = Answers(vec![answer("west", false), answer("east", true)]);
        assert!(answers.two_clusters(|_| true).is_some());
        assert!(answers.two_clusters(|it| it.is_primary).is_none());
        answers.0.push(answer("test", true));
        let [first, second] = answers.two_clusters(|it| it.is_primary).unwrap();
        assert_eq!((first.cluster.as_str(), second.cluster.as_str()), ("east", "test"));
    }
}
