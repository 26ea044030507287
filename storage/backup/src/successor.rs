//! Writes and reads the marker that says who has taken over from the writer of a series: a standby,
//! a restored cluster, or the same cluster after a recovery.
//!
//! It is the only way to reach nodes that are taken for lost: a primary that finds the marker in
//! its series retires.

use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::keys::Keys;
use crate::layout;
use crate::manifest::{json, read_json, to_json};
use crate::object::{Kind, Reader, seal};

/// The marker's name within a series' folder.
const NAME: &str = "successor.crb";

/// Maximum stored size of a marker, which holds two names and some ids. Beyond: it is damaged.
const BYTES_MAX: u64 = 64 << 10;

/// The cluster that takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The standby or the restored cluster, or after a recovery the series' own.
    pub cluster_id: String,
    /// The recovery that ended the series; `None` if another cluster took over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// Whether an operator has said that the writer is to retire, even if it shows no sign of life.
    /// Otherwise only a recovery's marker retires a cluster whose backup is not continuous.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub confirmed: bool,
}

/// A recovery, as the series that it ended sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The series in which the recovered cluster goes on. It sorts after the ended one, and may
    /// have no base yet.
    pub series: String,
    /// The version up to which the recovered cluster has every write.
    #[serde(with = "json::decimal")]
    pub kept_upto: u64,
    /// A version above all writes before the recovery. Only lost nodes write later versions to the
    /// ended series. It equals `kept_upto` if the recovery rebuilt only the meta group.
    #[serde(with = "json::decimal")]
    pub lost_before: u64,
    /// The nodes that this and all earlier recoveries took for lost.
    #[serde(default)]
    pub lost: Vec<u64>,
}

impl Successor {
    /// Creates the marker of a standby or a restored cluster that takes over.
    pub fn standby(cluster_id: &str) -> Successor {
        Successor { cluster_id: cluster_id.to_owned(), recovery: None, confirmed: false }
    }

    /// Reads the marker of `series`, and those of the series to which recoveries lead from it.
    /// Returns them in that order, so only the last can be a standby's.
    pub async fn read_all(
        bucket: &dyn Bucket,
        series: &str,
        keys: &Keys,
    ) -> Result<Vec<Successor>, Error> {
        let (mut markers, mut next) = (Vec::new(), Some(series.to_owned()));
        while let Some(series) = next {
            let Some(marker) = Successor::read(bucket, &series, keys).await? else { break };
            let is_later = |name: &String| {
                *name > series && layout::parse_series(name) == layout::parse_series(&series)
            };
            next = marker.recovery.as_ref().map(|it| it.series.clone()).filter(is_later);
            markers.push(marker);
        }
        Ok(markers)
    }

    /// Returns whether `series` has a marker, readable or not. It costs one listing.
    pub async fn exists(bucket: &dyn Bucket, series: &str) -> Result<bool, Error> {
        Ok(bucket.list(series).await?.objects.iter().any(|(name, _)| name == NAME))
    }

    /// Reads the marker of `series`, a name from [`layout::series`]. Without a marker it
    /// costs one listing, since some buckets deny reading an object that is missing.
    pub async fn read(
        bucket: &dyn Bucket,
        series: &str,
        keys: &Keys,
    ) -> Result<Option<Successor>, Error> {
        if !Successor::exists(bucket, series).await? {
            return Ok(None);
        }
        let name = format!("{series}/{NAME}");
        let stored = bucket.get(&name, BYTES_MAX).await?;
        let object = bucket.url().object(&name);
        read_json(&mut Reader::open(stored, Kind::Successor, &name, keys, &object)?).map(Some)
    }

    /// Puts the marker, which is durable when it returns. It replaces any other unless the bucket
    /// refuses that, so read first. The first key encrypts it, and `salt` must be random.
    pub async fn put(
        &self,
        bucket: &dyn Bucket,
        series: &str,
        keys: &Keys,
        salt: [u8; 32],
    ) -> Result<(), Error> {
        let name = format!("{series}/{NAME}");
        let stored = seal(Kind::Successor, &name, keys, salt, &to_json(self));
        let put = bucket.put(&name, stored).await;
        // An earlier call, whose answer was lost, had another salt.
        if matches!(put, Err(Error::Denied { .. }))
            && Successor::read(bucket, series, keys).await.is_ok_and(|it| it.as_ref() == Some(self))
        {
            return Ok(());
        }
        put
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BucketUrl, Buckets, MemoryBuckets, RealBuckets};

    #[tokio::test]
    async fn recoveries_lead_to_the_last_marker_and_their_json_is_pinned() {
        let url = BucketUrl::parse("s3://b/main").unwrap();
        let (bucket, keys) = (MemoryBuckets::default().open(&url).unwrap(), Keys::default());
        let [first, second] = [0, 1_000].map(|ms| layout::series(ms, "c"));
        let (series, lost) = (second.clone(), vec![2]);
        let recovery = Some(Recovery { series, kept_upto: 5, lost_before: 9, lost });
        let markers = [
            Successor { recovery, ..Successor::standby("c") },
            Successor { confirmed: true, ..Successor::standby("w") },
        ];
        markers[0].put(&*bucket, &first, &keys, [1; 32]).await.unwrap();
        markers[1].put(&*bucket, &second, &keys, [1; 32]).await.unwrap();
        assert_eq!(Successor::read_all(&*bucket, &first, &keys).await.unwrap(), markers);
        let recovery =
            r#"{"series":"19700101T000001Z-c","kept_upto":"5","lost_before":"9","lost":[2]}"#;
        let json = format!(
            r#"[{{"cluster_id":"c","recovery":{recovery}}},{{"cluster_id":"w","confirmed":true}}]"#
        );
        assert_eq!(serde_json::to_string(&markers).unwrap(), json);
    }

    #[tokio::test]
    async fn a_write_once_bucket_takes_a_marker_again_but_no_other() {
        let (store, keys) = (MemoryBuckets::default(), Keys::default());
        let bucket = store.open(&BucketUrl::parse("s3://b/main").unwrap()).unwrap();
        let [west, east] = ["west", "east"].map(Successor::standby);
        store.deny_replacing(true);
        store.lose_put_answers(1);
        assert!(west.put(&*bucket, "a", &keys, [1; 32]).await.is_err());
        assert_eq!(west.put(&*bucket, "a", &keys, [2; 32]).await, Ok(()));
        let refused = east.put(&*bucket, "a", &keys, [1; 32]).await;
        assert!(matches!(refused, Err(Error::Denied { .. })), "{refused:?}");
    }

    #[tokio::test]
    async fn a_marker_belongs_to_one_series_and_damage_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let url = BucketUrl::parse(folder.path().to_str().unwrap()).unwrap();
        let (bucket, keys) = (RealBuckets::new().open(&url).unwrap(), Keys::new(Vec::new()));
        let successor = Successor::standby("west");
        successor.put(&*bucket, "a", &keys, [1; 32]).await.unwrap();
        assert_eq!(Successor::read(&*bucket, "a", &keys).await, Ok(Some(successor)));
        assert_eq!(Successor::read(&*bucket, "b", &keys).await, Ok(None));

        let stored = bucket.get("a/successor.crb", BYTES_MAX).await.unwrap();
        bucket.put("b/successor.crb", stored).await.unwrap();
        let moved = Successor::read(&*bucket, "b", &keys).await;
        assert!(matches!(moved, Err(Error::Damaged { .. })), "{moved:?}");
    }
}
