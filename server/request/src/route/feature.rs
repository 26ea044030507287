//! Lets a feature hand the router what only it knows: how to validate its operations, and how to
//! serve them on a local replica.

use std::sync::Arc;

use coracle_proto::reason::Fault;
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1::pipeline_request::Operation;
use coracle_proto::v1::pipeline_response::Result as Answer;
use coracle_raft::group::Group;
use futures_util::future::BoxFuture;

use super::Router;
use super::place::Place;
use crate::call::context::{Origin, RequestContext};
use crate::call::error::{LeaderHint, ServeError};
use crate::call::trace::RequestTrace;

/// The operations of one kind that a single shard serves.
pub(crate) trait Feature: Sync {
    /// A validated operation.
    type Work: Send;

    /// Validates an operation and finds its shard. Pure, and called again for each attempt.
    fn resolve(
        &self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Self::Work), Fault>;

    /// Makes one attempt on a local replica.
    fn serve(
        &self,
        at: Replica<'_>,
        work: Self::Work,
    ) -> impl Future<Output = Result<Answer, Fault>> + Send;
}

/// The local replica that the router has chosen for an attempt.
pub(crate) struct Replica<'a> {
    pub(crate) router: &'a Router,
    /// The map under which the operation was resolved.
    pub(crate) map: Arc<ShardMap>,
    pub(crate) group: Arc<Group>,
    pub(crate) place: Place,
    /// The leader that a follower knows, unless an earlier attempt has failed.
    pub(crate) leader: Option<LeaderHint>,
    pub(crate) operation: &'a Operation,
    pub(crate) ctx: &'a RequestContext,
    pub(crate) trace: &'a mut RequestTrace,
}

impl Replica<'_> {
    /// Converts the replica's error, adding its leader hint.
    pub(crate) fn fault(&self, error: ServeError) -> Fault {
        self.router.to_api_error(&self.map, self.place.shard, &self.group, error)
    }
}

/// [`Feature::serve`], with its work.
pub(crate) type Serve<'a> =
    Box<dyn FnOnce(Replica<'a>) -> BoxFuture<'a, Result<Answer, Fault>> + Send + 'a>;

/// A [`Feature`] without its types, so that the router is compiled once for all of them.
pub(crate) trait AnyFeature: Sync {
    fn prepare<'a>(
        &'a self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Serve<'a>), Fault>;
}

impl<F: Feature> AnyFeature for F {
    fn prepare<'a>(
        &'a self,
        map: &ShardMap,
        operation: &Operation,
        origin: Origin,
    ) -> Result<(Place, Serve<'a>), Fault> {
        let (place, work) = self.resolve(map, operation, origin)?;
        Ok((place, Box::new(move |at| Box::pin(self.serve(at, work)))))
    }
}
