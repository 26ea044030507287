//! Reads the part of a backup that a standby's primary has written.

use std::sync::Arc;
use std::time::Duration;

use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName};
use coracle_backup::delta::{DeltaName, Series, State};
use coracle_backup::location::Location;
use coracle_backup::{Bucket, BucketUrl, Keys, layout};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source;
use coracle_proto::v1;
use tokio::time::timeout;

use super::decide::{self, FollowerPosition};
use super::stop::Stop;

/// Wait for a second listing of a bucket that could not be opened. One that hangs has taken two
/// minutes by then, while no cluster serves. Beyond: the first failure stands.
const SECOND_LISTING_WAIT: Duration = Duration::from_secs(10);

/// The part of a backup that one primary has written.
#[derive(Clone)]
pub(super) struct Origin {
    pub(super) bucket: Arc<dyn Bucket>,
    pub(super) keys: Keys,
    /// The primary's id.
    pub(super) cluster_id: String,
    /// Why a promotion does without the bucket; `None` if it answers.
    pub(super) gone: Option<String>,
}

impl Origin {
    /// Fails if the backup is not that of the standby's primary.
    pub(super) fn new(backup: Location, standby: &v1::StandbyState) -> Result<Origin, Failure> {
        let (Location { bucket, keys, bases, .. }, cluster_id) = (backup, primary_of(standby));
        if bases.iter().all(|base| base.cluster_id != cluster_id) {
            let what = format!("{} has no base of the primary, cluster {cluster_id}", bucket.url());
            let next = "give the URL that coracle init --standby-of was given";
            return Err(Failure::usage(printable(&what)).next(next));
        }
        Ok(Origin { bucket, keys, cluster_id, gone: None })
    }

    /// Returns the backup that the standby has followed, if the `failure` to open it means that it
    /// is gone. A mistyped URL or a missing key does not count.
    pub(super) async fn if_gone(
        url: &BucketUrl,
        standby: &v1::StandbyState,
        failure: &Failure,
    ) -> Option<Origin> {
        if decide::record_of(standby).url != url.to_string() {
            return None;
        }
        let (bucket, cluster_id) = (
            coracle_cli_base::world::open_bucket(url, SECOND_LISTING_WAIT).ok()?,
            primary_of(standby),
        );
        let why = match timeout(SECOND_LISTING_WAIT, catalog::list(&*bucket)).await {
            Ok(Ok(bases)) if bases.iter().any(|base| base.cluster_id == cluster_id) => return None,
            Ok(Ok(_)) => format!("{url} has no base of the primary"),
            Ok(Err(error)) => error.to_string(),
            Err(_) if failure.exit == Exit::Unreachable => failure.what.clone(),
            Err(_) => return None,
        };
        Some(Origin { bucket, keys: Keys::default(), cluster_id, gone: Some(why) })
    }

    /// Formats the URL as an argument of a suggested command.
    pub(super) fn words(&self) -> String {
        let key = if self.keys.is_empty() { "" } else { " --key-file FILE" };
        source::words(self.bucket.url(), &[]) + key
    }

    pub(super) fn series(&self, folder: &str) -> Series {
        Series::new(self.bucket.clone(), folder, self.keys.clone())
    }

    /// Lists the folders of the primary's series, oldest first. Fails if there is none.
    pub(super) async fn all_series(&self) -> Result<Vec<String>, Stop> {
        let all = catalog::series_of(&*self.bucket, &self.cluster_id).await?;
        if all.is_empty() {
            return Err(Stop::gap(format!("the backup at {} is gone", self.bucket.url())));
        }
        Ok(all)
    }

    /// Returns the folder of the series that the primary has begun last.
    pub(super) async fn newest_series(&self) -> Result<String, Stop> {
        Ok(self.all_series().await?.pop().expect("there is a series"))
    }

    /// Lists the primary's bases by series, oldest first.
    pub(super) async fn bases(&self) -> Result<Vec<BaseName>, Stop> {
        let mut bases = catalog::list(&*self.bucket).await?;
        bases.retain(|base| base.cluster_id == self.cluster_id);
        bases.sort_by(|one, other| one.series.cmp(&other.series));
        Ok(bases)
    }

    pub(super) async fn base(&self, folder: &str) -> Result<Base, Stop> {
        Ok(Base::open(self.bucket.clone(), folder, self.keys.clone()).await?)
    }

    /// Reads the state of a delta.
    pub(super) async fn state(&self, series: &str, name: DeltaName) -> Result<State, Stop> {
        let series = self.series(series);
        let delta = series.open(name).await?;
        Ok(series.state(&delta).await?)
    }

    /// Reads the state of the base in `folder`.
    pub(super) async fn base_state(&self, folder: &str) -> Result<State, Stop> {
        Ok(decide::state_of_base(self.base(folder).await?.manifest()))
    }

    /// Reads the state of the delta or base that a whole position has reached.
    pub(super) async fn state_at(&self, position: &FollowerPosition) -> Result<State, Stop> {
        match position.delta {
            Some((from, to)) => self.state(&position.series, DeltaName { from, to }).await,
            None => self.base_state(&layout::base(&position.series, position.base)).await,
        }
    }
}

fn primary_of(standby: &v1::StandbyState) -> String {
    if decide::is_promoted(standby) { &standby.continues } else { &standby.standby_of }.clone()
}
