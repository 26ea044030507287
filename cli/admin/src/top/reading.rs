//! Asks all nodes for their status and activity.

use std::collections::BTreeMap;

use coracle_cli_base::failure::Failure;
use coracle_cli_base::pinned;
use coracle_cli_base::survey::Topic;
use coracle_client::admin::NodeActivity;
use coracle_client::{Client, Error, ErrorKind, NodeId};
use coracle_proto::v1;

/// The answers of the cluster's nodes at one moment.
#[derive(Default)]
pub(super) struct Reading {
    pub(super) nodes: BTreeMap<NodeId, NodeReading>,
}

/// The answers of one node.
pub(super) struct NodeReading {
    pub(super) status: Option<v1::NodeStatusResponse>,
    pub(super) activity: Result<NodeActivity, Absence>,
}

/// The reason why a node's activity is unknown.
pub(super) enum Absence {
    /// It did not answer.
    Down,
    /// It does not accept the caller.
    Refused(Error),
}

impl Reading {
    /// Returns the previous reading, which only a pinned cluster has, and the present one. Fails if
    /// there is no shard map, or if the nodes that answer all refuse the caller.
    pub(super) async fn take(client: &Client) -> Result<(Reading, Reading), Failure> {
        let answers = pinned::answers(client, Topic::Activity).await;
        let (mut before, mut now) = (Reading::default(), Reading::default());
        for node in answers.maps()?.0.nodes.iter().filter(|node| !node.state.has_left()) {
            let answer = answers.nodes.get(&node.id).cloned().unwrap_or_default();
            let activity = answer.earlier_activity.ok_or(Absence::Down);
            before.nodes.insert(node.id, NodeReading { status: None, activity });
            let activity = answer.activity.map_or(Err(Absence::Down), |it| it.map_err(Absence::of));
            let status = answer.status.and_then(Result::ok);
            now.nodes.insert(node.id, NodeReading { status, activity });
        }
        Ok((before, now.unless_refused()?))
    }

    fn unless_refused(self) -> Result<Reading, Failure> {
        let refusal = self.nodes.values().find_map(|node| match &node.activity {
            Err(Absence::Refused(error)) => Some(Failure::call("watch the nodes", error)),
            _ => None,
        });
        match refusal {
            Some(failure) if self.nodes.values().all(|node| node.status.is_none()) => Err(failure),
            _ => Ok(self),
        }
    }

    /// Returns the activity of one node, if it reported any.
    pub(super) fn activity(&self, node: NodeId) -> Option<&NodeActivity> {
        self.nodes.get(&node)?.activity.as_ref().ok()
    }

    /// Returns the activity of each node that reported any.
    pub(super) fn activities(&self) -> impl Iterator<Item = (NodeId, &NodeActivity)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.activity.as_ref().ok()?)))
    }
}

impl Absence {
    fn of(error: Error) -> Absence {
        match error.kind() {
            ErrorKind::NotAllowed | ErrorKind::Unauthenticated => Absence::Refused(error),
            _ => Absence::Down,
        }
    }
}

impl NodeReading {
    /// Returns the node's state as one word, for JSON.
    pub(super) fn state(&self) -> &'static str {
        match self.activity {
            Ok(_) => "up",
            Err(Absence::Down) => "down",
            Err(Absence::Refused(_)) => "refused",
        }
    }

    /// Returns the version that the node itself reports.
    pub(super) fn version(&self) -> Option<&str> {
        let status = self.status.as_ref()?;
        let running = status.vitals.as_ref().map(|vitals| &vitals.version);
        running.or(status.node.as_ref().map(|node| &node.version)).map(String::as_str)
    }
}
