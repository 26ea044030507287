//! Asks whether a cluster writes to a backup now. Every command that would take a cluster's place
//! asks this first: `recover`, `standby promote --lost`, `restore` and `backup create`.
//!
//! Only a delta that arrives during the look counts, so a cluster that is really lost is never
//! taken for alive, however recently it wrote. One without deltas shows no sign of life.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::delta::{DeltaName, Series};
use coracle_backup::erasures::version_ms;
use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, Error, Keys, layout};
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::printable;
use coracle_cli_base::world::now_ms;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

/// Time for the bucket's answers. Beyond it, the bucket does not tell.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two listings.
const PAUSE: Duration = Duration::from_secs(1);
/// Shortest look. It sees a busy cluster's next delta, whatever this machine's clock says.
const LOOK_MIN: Duration = Duration::from_secs(3);
/// Silence after a delta with changes that shows that its writer has stopped: four rounds.
const BUSY_SILENCE: Duration = Duration::from_secs(8);
/// The same after any other. An idle cluster writes a delta every 20 s.
const IDLE_SILENCE: Duration = Duration::from_secs(30);

/// What the operator of `recover` or `promote --lost` can do about a refusal.
pub(crate) const IF_NOT_LOST: &str = "nothing was changed. To rehearse, see Rehearse in \
    docs/disaster.md. To replace that cluster, stop its nodes, or pass --accept-alive, which \
    retires them";

/// A series whose writer may still run.
struct Watched {
    cluster_id: String,
    series: Series,
    newest: DeltaName,
    /// How long to wait for its next delta.
    wait: Duration,
}

/// A look at a backup, in which any delta since its beginning is a sign of life.
pub(crate) struct Watch {
    url: String,
    watched: Vec<Watched>,
    began: Instant,
}

impl Watch {
    /// Notes the newest deltas. With `only`, other clusters do not count. The error says why the
    /// bucket does not tell.
    pub(crate) async fn begin(
        (bucket, keys): (&Arc<dyn Bucket>, &Keys),
        only: Option<&str>,
    ) -> Result<Watch, String> {
        let watched = answer(last_series(bucket, keys, only)).await?;
        Ok(Watch { url: bucket.url().to_string(), watched, began: Instant::now() })
    }

    /// Returns the folder of the first series that it watches, and where its deltas end.
    pub(crate) fn series(&self) -> Option<(&str, u64)> {
        self.watched.first().map(|it| (it.series.folder(), it.newest.to))
    }

    /// Lengthens the look so that it relies on no clock, and sees a cluster with a backlog too.
    pub(crate) fn in_full(mut self) -> Watch {
        self.watched.iter_mut().for_each(|it| it.wait = IDLE_SILENCE);
        self
    }

    /// Waits for the rest of the look, and refuses a living cluster with the advice `next`. The
    /// outer error says why the bucket does not tell.
    pub(crate) async fn check(
        &self,
        next: &str,
        output: &Output,
    ) -> Result<Result<(), Failure>, String> {
        let (url, mut watched) = (&self.url, Vec::from_iter(&self.watched));
        let left = watched.iter().map(|it| it.wait.saturating_sub(self.began.elapsed())).max();
        if let Some(left) = left.filter(|it| *it > LOOK_MIN) {
            let seconds = left.as_secs() + 1;
            let note = format!("waiting up to {seconds} s to see whether {url} still gets deltas");
            output.note(&printable(&note));
        }
        let mut unknown = None;
        while !watched.is_empty() {
            sleep(PAUSE).await;
            let waited = self.began.elapsed();
            for Watched { cluster_id, series, newest, wait } in &watched {
                match answer(series.newest()).await {
                    Ok(Some(found)) if found > *newest => {
                        let what =
                            format!("cluster {cluster_id} is alive: it still writes to {url}");
                        let failure = Failure::new(Exit::Precondition, printable(&what));
                        return Ok(Err(failure.next(next)));
                    }
                    // Only the last listing covers the whole look.
                    Err(why) if waited >= *wait => unknown = Some(why),
                    _ => {}
                }
            }
            watched.retain(|it| waited < it.wait);
        }
        unknown.map_or(Ok(Ok(())), Err)
    }
}

/// Begins a [`Watch`] and checks it.
pub(crate) async fn check_silent(
    backup: (&Arc<dyn Bucket>, &Keys),
    only: Option<&str>,
    next: &str,
    output: &Output,
) -> Result<Result<(), Failure>, String> {
    Watch::begin(backup, only).await?.check(next, output).await
}

/// Waits for a listing. The error says why the bucket does not tell.
pub(crate) async fn answer<T>(
    listing: impl Future<Output = Result<T, Error>>,
) -> Result<T, String> {
    let listed = timeout(LIST_TIMEOUT, listing).await;
    let listed = listed.map_err(|_| format!("no answer within {} s", LIST_TIMEOUT.as_secs()))?;
    listed.map_err(|error| error.to_string())
}

/// Formats the warning for the outer error of [`check_silent`].
pub(crate) fn unknown_warning(url: &str, why: &str) -> String {
    printable(&format!("warning: cannot see whether the lost nodes still write to {url}: {why}"))
}

/// Returns each cluster's last series with deltas, unless a marker has ended it.
async fn last_series(
    bucket: &Arc<dyn Bucket>,
    keys: &Keys,
    only: Option<&str>,
) -> Result<Vec<Watched>, Error> {
    let mut clusters: BTreeMap<String, Vec<Series>> = BTreeMap::new();
    for series in Series::all(bucket, keys).await? {
        let id = layout::parse_series(series.folder()).unwrap_or_default().to_owned();
        if only.is_none_or(|only| only == id) {
            clusters.entry(id).or_default().push(series);
        }
    }
    let last = clusters.into_iter().map(|(id, all)| last_of(&**bucket, id, all));
    Ok(try_join_all(last).await?.into_iter().flatten().collect())
}

async fn last_of(
    bucket: &dyn Bucket,
    cluster_id: String,
    all: Vec<Series>,
) -> Result<Option<Watched>, Error> {
    for series in all.into_iter().rev() {
        if Successor::exists(bucket, series.folder()).await? {
            break;
        }
        let Some(newest) = series.newest().await? else { continue };
        // Without the key, it counts as empty.
        let opened = series.open(newest).await;
        let has_changes = opened.is_ok_and(|it| !it.inline.is_empty() || !it.files.is_empty());
        let wait = wait_after(newest, has_changes, now_ms());
        return Ok(Some(Watched { cluster_id, series, newest, wait }));
    }
    Ok(None)
}

/// Returns the time within which a living cluster would add to its `newest` delta.
fn wait_after(newest: DeltaName, has_changes: bool, now_ms: u64) -> Duration {
    let (from_ms, to_ms) = (version_ms(newest.from), version_ms(newest.to));
    // With many shards, rounds are further apart.
    let rounds = Duration::from_millis(to_ms.saturating_sub(from_ms).saturating_mul(3));
    let silence = if has_changes { rounds.clamp(BUSY_SILENCE, IDLE_SILENCE) } else { IDLE_SILENCE };
    silence.saturating_sub(Duration::from_millis(now_ms.saturating_sub(to_ms))).max(LOOK_MIN)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_backup::{BucketUrl, Buckets, MemoryBuckets};

    use super::*;
    use coracle_cli_base::args::Format;

    /// Returns whether the check refuses a backup that gets a delta of `prod` after some seconds.
    async fn is_refused(after: u64, only: Option<&str>, is_marked: bool) -> bool {
        let bucket = MemoryBuckets::default().open(&BucketUrl::parse("/b/main").unwrap()).unwrap();
        let (series, keys, now) = (layout::series(0, "prod"), Keys::default(), now_ms() << 16);
        bucket.put(&layout::delta(&series, 1, now), Bytes::new()).await.unwrap();
        if is_marked {
            Successor::standby("west").put(&*bucket, &series, &keys, [0; 32]).await.unwrap();
        }
        let write = async {
            sleep(Duration::from_secs(after)).await;
            bucket.put(&layout::delta(&series, now, now + 1), Bytes::new()).await.unwrap();
        };
        let output = Output::capturing(Format::Table);
        let (checked, ()) = tokio::join!(check_silent((&bucket, &keys), only, "", &output), write);
        checked.unwrap().is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_delta_that_arrives_during_the_look_is_a_sign_of_life() {
        assert!(is_refused(22, Some("prod"), false).await, "it is idle");
        assert!(is_refused(2, None, false).await);
        assert!(!is_refused(40, None, false).await, "it was lost a moment ago");
        assert!(!is_refused(2, Some("other"), false).await);
        assert!(!is_refused(2, None, true).await, "it is about to retire");
    }

    #[test]
    fn a_real_recovery_waits_only_for_the_rest_of_the_silence() {
        let newest = DeltaName { from: 8_000 << 16, to: 10_000 << 16 };
        let wait = |has_changes, now_ms| wait_after(newest, has_changes, now_ms).as_secs();
        assert_eq!([wait(true, 11_000), wait(false, 11_000), wait(false, 0)], [7, 29, 30]);
        assert_eq!(wait(false, 3_600_000), 3);
    }
}
