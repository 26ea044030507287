//! Runs a load in the command, and repeats its imports while their errors may pass.

use std::sync::Arc;
use std::time::Duration;

use coracle_backup::delta::Change;
use coracle_backup::load::{self, Sink};
use coracle_backup::{Bucket, Error as BucketError, Keys};
use coracle_cli_base::retries::Retries;
use coracle_cli_base::world::Environment;
use coracle_client::{Error, ErrorKind};
use coracle_proto::shard_map::ShardMap;
use coracle_proto::v1;
use futures_util::future::BoxFuture;

use super::cluster::Cluster;

/// Why a load has failed for good.
#[derive(Debug)]
pub(crate) enum LoadError {
    /// The command cannot read the file either.
    Bucket(BucketError),
    /// The cluster refuses the records, or stays away.
    Cluster(Error),
}

impl From<load::LoadError<Error>> for LoadError {
    fn from(error: load::LoadError<Error>) -> LoadError {
        match error {
            load::LoadError::Import(error) => LoadError::Cluster(error),
            load::LoadError::Read(error) => LoadError::Bucket(error),
        }
    }
}

/// What the command needs in order to load.
pub(super) struct Local {
    pub(super) cluster: Arc<dyn Cluster>,
    bucket: Arc<dyn Bucket>,
    keys: Keys,
    /// How long one call is repeated.
    pub(super) outage_max: Duration,
    pub(super) environment: Environment,
}

impl Local {
    pub(super) fn new(
        cluster: Arc<dyn Cluster>,
        bucket: Arc<dyn Bucket>,
        keys: Keys,
        outage_max: Duration,
    ) -> Local {
        Local { cluster, bucket, keys, outage_max, environment: Environment::current() }
    }

    /// Loads the request's file.
    pub(super) async fn load_file(
        &self,
        request: &v1::LoadRequest,
        map: &ShardMap,
    ) -> Result<v1::LoadResponse, LoadError> {
        Ok(load::load(request, &*self.bucket, &self.keys, map, self).await?)
    }

    /// Imports the last change of each key.
    pub(super) async fn load_changes(
        &self,
        request: &v1::LoadRequest,
        changes: Vec<Change>,
        map: &ShardMap,
    ) -> Result<v1::LoadResponse, LoadError> {
        Ok(load::load_changes(request, changes, map, self).await?)
    }
}

impl Sink for Local {
    type Error = Error;

    fn import(&self, request: v1::ImportRequest) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let mut retries = Retries::within(self.outage_max);
            loop {
                match self.cluster.import(request.clone()).await {
                    // The version only gets older.
                    Err(error) if error.kind() != ErrorKind::VersionGone => {
                        retries.after(error).await?;
                    }
                    result => return result,
                }
            }
        })
    }

    fn compute(&self, job: Box<dyn FnOnce() + Send>) -> BoxFuture<'_, ()> {
        Box::pin(self.environment.blocking(job))
    }
}
