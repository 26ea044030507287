//! Reads and puts `successor.crb`, and decides from it what a standby may still import.
//!
//! A standby is outdated if another one has taken over, or if a recovery of the primary has lost
//! changes that it has imported. No import can take those back, and the next base would delete
//! them. A standby that has none of them leaves out the rest of the old series.

use coracle_backup::catalog::BaseName;
use coracle_backup::delta::Chain;
use coracle_backup::successor::Successor;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::quote::printable;

use super::decide::{FollowerPosition, time_of};
use super::origin::Origin;
use super::stop::Stop;

/// What the markers say about a standby's series and the later ones.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
struct Markers {
    /// The series in which the primary goes on, and looks for a marker. It may be empty so far.
    series: String,
    /// Whether that series has this standby's marker.
    is_own: bool,
    /// Another standby that has taken over.
    rival: Option<String>,
    /// The series that the latest recovery has begun.
    recovered: Option<String>,
    /// The version up to which all recoveries have kept the writes; `None` if none has lost any.
    kept_upto: Option<u64>,
    /// A version above all writes before the first recovery.
    lost_before: Option<u64>,
}

/// What a standby may import.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Route {
    /// The version at which it leaves the deltas of its series.
    deltas_upto: u64,
    /// The first and the last series whose bases it may take.
    first: String,
    last: String,
    /// Why the standby is outdated, if the operator has accepted that.
    pub(super) outdated: Option<String>,
}

impl Markers {
    /// Adds the markers that begin in `series`, as the standby with the id `own` sees them.
    fn add(&mut self, series: &str, markers: Vec<Successor>, own: &str) {
        (self.series, self.is_own) = (series.to_owned(), false);
        for Successor { cluster_id, recovery, .. } in markers {
            match recovery {
                Some(it) => {
                    let lossy = (it.kept_upto < it.lost_before).then_some(it.kept_upto);
                    self.kept_upto = self.kept_upto.into_iter().chain(lossy).min();
                    self.lost_before.get_or_insert(it.lost_before);
                    (self.series, self.recovered) = (it.series.clone(), Some(it.series));
                }
                None if cluster_id == own => self.is_own = true,
                None => self.rival = Some(cluster_id),
            }
        }
    }

    /// Returns the version after which the standby may have changes that a recovery has lost.
    fn lost_after(&self, position: &FollowerPosition) -> Option<u64> {
        self.kept_upto.filter(|kept| position.last_change() > *kept)
    }

    /// Returns what the standby may import. With lost changes, it can only stay in its series.
    fn route(&self, position: &FollowerPosition) -> Route {
        let own = position.series.clone();
        let (deltas_upto, first, last) = match self.lost_after(position) {
            Some(_) => (None, own.clone(), own),
            None => (self.kept_upto, self.recovered.clone().unwrap_or(own), self.series.clone()),
        };
        Route { deltas_upto: deltas_upto.unwrap_or(u64::MAX), first, last, outdated: None }
    }
}

impl Route {
    /// Drops the bases that the standby must not import.
    pub(super) fn select(&self, mut bases: Vec<BaseName>) -> Vec<BaseName> {
        bases.retain(|base| (&self.first..=&self.last).contains(&&base.series));
        bases
    }

    /// Lists the deltas that the standby may import next.
    pub(super) async fn chain(
        &self,
        origin: &Origin,
        position: &FollowerPosition,
    ) -> Result<Chain, Stop> {
        let series = origin.series(&position.series);
        let mut chain = series.chain(position.applied, self.deltas_upto).await?;
        chain.links.retain(|name| name.to <= self.deltas_upto);
        chain.end = chain.links.last().map_or(chain.after, |name| name.to);
        Ok(chain)
    }

    /// Says why only a base leads beyond the deltas of `series`, if the primary has left that.
    pub(super) fn end_of(&self, series: &str) -> Option<String> {
        (self.last.as_str() > series).then(|| match self.deltas_upto {
            u64::MAX => "the primary has begun its backup anew".to_owned(),
            kept => format!(
                "the primary was recovered, and has begun its backup anew; only coracle restore \
                 --at reads the writes after {} that it has lost",
                time_of(kept)
            ),
        })
    }
}

impl Origin {
    /// Returns what the standby with the id `own` may import. If it is outdated, this fails unless
    /// the operator `accepts` that.
    pub(super) async fn route(
        &self,
        own: &str,
        position: &FollowerPosition,
        accepts: bool,
    ) -> Result<Route, Stop> {
        let markers = self.markers(own, position).await?;
        let outdated = match (&markers.rival, markers.lost_after(position)) {
            (Some(rival), _) => taken_over(rival),
            (None, Some(kept_upto)) => {
                let last = markers.lost_before.map_or(u64::MAX, |it| it.saturating_sub(1));
                // The backup may have more of the lost writes than the standby.
                let series = self.series(&position.series);
                let end = series.chain(position.reach, last).await?.end;
                self.has_lost_writes(kept_upto, end.min(last))
            }
            (None, None) => return Ok(markers.route(position)),
        };
        match accepts {
            true => Ok(Route { outdated: Some(outdated.what), ..markers.route(position) }),
            false => Err(Stop::Outdated(outdated)),
        }
    }

    /// Puts the marker of the standby with the id `own`, unless it is there. Fails with
    /// [`Stop::Outdated`] if another standby has taken over.
    pub(super) async fn put_marker(
        &self,
        own: &str,
        position: &FollowerPosition,
    ) -> Result<(), Stop> {
        let mut markers = self.markers(own, position).await?;
        if markers.rival.is_none() && !markers.is_own {
            let (marker, series) = (Successor::standby(own), &markers.series);
            marker.put(&*self.bucket, series, &self.keys, coracle_cli_base::world::salt()).await?;
            // Of two standbys that put theirs at the same time, the later one wins.
            markers = self.markers(own, position).await?;
        }
        markers.rival.map_or(Ok(()), |rival| Err(Stop::Outdated(taken_over(&rival))))
    }

    /// Returns false only if the bucket shows that no standby other than `own` has taken over.
    pub(super) async fn may_have_rival(&self, own: &str, position: &FollowerPosition) -> bool {
        self.markers(own, position).await.ok().is_none_or(|it| it.rival.is_some())
    }

    async fn markers(&self, own: &str, position: &FollowerPosition) -> Result<Markers, Stop> {
        let all = self.all_series().await?;
        let mut first = position.series.clone();
        if first.is_empty() {
            let base = self.bases().await?.into_iter().rfind(|base| base.complete);
            first = base.map_or_else(|| all[0].clone(), |base| base.series);
        }
        let mut markers = Markers::default();
        markers.add(&first, self.read_markers(&first).await?, own);
        // No marker leads to the series of a backup that was ended and created again.
        for series in &all {
            if *series > markers.series {
                markers.add(series, self.read_markers(series).await?, own);
            }
        }
        Ok(markers)
    }

    async fn read_markers(&self, series: &str) -> Result<Vec<Successor>, Stop> {
        match Successor::read_all(&*self.bucket, series, &self.keys).await.map_err(Stop::from) {
            Err(Stop::Blocked(failure)) => Err(Stop::Blocked(failure.next(
                "another standby or a recovery has taken over: put back a good copy of the object, \
                 or delete it if that cluster is lost too",
            ))),
            result => result,
        }
    }

    /// Creates the stop after a recovery. `version` is the backup's last before it.
    fn has_lost_writes(&self, kept_upto: u64, version: u64) -> Failure {
        let what = format!(
            "the primary was recovered, and may have lost writes after {} that this standby has",
            time_of(kept_upto)
        );
        let url = self.words();
        let next = format!(
            "nothing was deleted. For each keyspace, coracle backup changes {url} -k NAME --after \
             {kept_upto} --before {version} lists the writes, and on the primary coracle restore \
             {url} -k NAME --in-place --at {version} brings back the absent keys; see Lost writes \
             in docs/disaster.md. Then wipe this standby, and set it up again. To give up all \
             writes since the recovery instead: coracle standby promote --lost --accept-outdated"
        );
        Failure::new(Exit::Unhealthy, what).next(printable(&next))
    }
}

fn taken_over(rival: &str) -> Failure {
    let what = printable(&format!("another standby has taken over: cluster {rival}"));
    Failure::new(Exit::Unhealthy, what).next(
        "wipe this standby's nodes, and make it a standby of that cluster. If that is lost, \
         restore its backup, which has the later writes",
    )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_backup::successor::Recovery;
    use coracle_backup::{BucketUrl, Buckets, Keys, MemoryBuckets, layout};

    use super::*;

    fn series(number: u64) -> String {
        layout::series(number * 1_000, "east")
    }

    /// Returns a backup whose first series has a base at 10, and deltas up to 20, 30 and 40.
    async fn origin() -> Origin {
        let bucket = MemoryBuckets::default().open(&BucketUrl::parse("/b/main").unwrap()).unwrap();
        let origin =
            Origin { bucket, keys: Keys::default(), cluster_id: "east".into(), gone: None };
        add_base(&origin, 1, 10).await;
        for from in [10, 20, 30] {
            let name = layout::delta(&series(1), from, from + 10);
            origin.bucket.put(&name, Bytes::new()).await.unwrap();
        }
        origin
    }

    async fn add_base(origin: &Origin, number: u64, version: u64) {
        let manifest = layout::manifest(&layout::base(&series(number), version));
        origin.bucket.put(&manifest, Bytes::new()).await.unwrap();
    }

    /// Ends a series by a recovery that begins the next one.
    async fn recover(origin: &Origin, number: u64, kept_upto: u64, lost_before: u64) {
        let recovery =
            Some(Recovery { series: series(number + 1), kept_upto, lost_before, lost: vec![2] });
        let marker = Successor { recovery, ..Successor::standby("east") };
        marker.put(&*origin.bucket, &series(number), &origin.keys, [0; 32]).await.unwrap();
    }

    /// Returns a position in the first series, whose last change may be before `applied`.
    fn at(applied: u64, changed: Option<u64>) -> FollowerPosition {
        let (series, reach) = (series(1), applied);
        FollowerPosition {
            series,
            base: 10,
            applied,
            reach,
            changed,
            ..FollowerPosition::default()
        }
    }

    /// Returns the end of the deltas and the versions of the bases that `west` may import.
    async fn allowed(
        origin: &Origin,
        position: &FollowerPosition,
        accepts: bool,
    ) -> (u64, Vec<u64>) {
        let route = origin.route("west", position, accepts).await.unwrap();
        let bases = route.select(origin.bases().await.unwrap());
        let chain = route.chain(origin, position).await.unwrap();
        (chain.end, bases.iter().map(|it| it.version).collect())
    }

    async fn outdated(origin: &Origin, position: &FollowerPosition) -> Failure {
        match origin.route("west", position, false).await {
            Err(Stop::Outdated(failure)) => failure,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn only_a_standby_with_lost_changes_stops_at_a_recovery() {
        let origin = origin().await;
        assert_eq!(allowed(&origin, &at(10, Some(10)), false).await, (40, vec![10]));
        recover(&origin, 1, 25, 50).await;
        add_base(&origin, 2, 60).await;
        // Lost nodes return, and add a base.
        add_base(&origin, 1, 70).await;
        assert_eq!(allowed(&origin, &at(10, Some(10)), false).await, (20, vec![60]));
        assert_eq!(allowed(&origin, &at(30, Some(25)), false).await, (30, vec![60]));
        for position in [at(30, Some(26)), at(30, None)] {
            let Failure { exit, next, .. } = outdated(&origin, &position).await;
            assert_eq!(exit, Exit::Unhealthy);
            assert!(next.unwrap().contains("coracle restore /b/main -k NAME --in-place --at 40 "));
            assert!(!origin.may_have_rival("west", &position).await);
            assert_eq!(allowed(&origin, &position, true).await, (40, vec![10, 70]));
        }

        let mut position = at(20, Some(20));
        position.begin_base(origin.bases().await.unwrap().last().unwrap());
        assert_eq!(allowed(&origin, &position, false).await.1, [60], "it continues that base");
    }

    #[tokio::test]
    async fn the_recovery_that_has_kept_least_counts() {
        let (origin, position) = (origin().await, at(40, Some(40)));
        recover(&origin, 1, 35, 35).await;
        add_base(&origin, 2, 60).await;
        assert_eq!(allowed(&origin, &position, false).await.1, [60], "it has lost no write");
        recover(&origin, 2, 39, 80).await;
        assert!(outdated(&origin, &position).await.what.contains("was recovered"));
        assert!(allowed(&origin, &at(30, Some(30)), false).await.1.is_empty());
    }

    #[tokio::test]
    async fn a_recovery_counts_although_the_backup_was_created_again_before_it() {
        let origin = origin().await;
        add_base(&origin, 2, 45).await;
        recover(&origin, 2, 25, 50).await;
        add_base(&origin, 3, 60).await;
        assert!(outdated(&origin, &at(30, Some(30))).await.what.contains("was recovered"));
        assert_eq!(allowed(&origin, &at(20, Some(20)), false).await, (20, vec![60]));
    }

    #[tokio::test]
    async fn the_first_marker_outdates_other_standbys_and_follows_a_recovery() {
        let (origin, position) = (origin().await, at(20, Some(20)));
        recover(&origin, 1, 25, 50).await;
        for _ in 0..2 {
            origin.put_marker("north", &position).await.unwrap();
        }
        let markers = origin.read_markers(&series(1)).await.unwrap();
        assert_eq!(markers[1..], [Successor::standby("north")]);
        assert!(origin.route("north", &position, false).await.is_ok());
        for position in [position, FollowerPosition::default()] {
            assert!(outdated(&origin, &position).await.what.ends_with("cluster north"));
            assert!(origin.may_have_rival("west", &position).await);
            assert!(matches!(origin.put_marker("west", &position).await, Err(Stop::Outdated(_))));
        }
    }
}
