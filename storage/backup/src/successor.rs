//! Writes and reads the marker that names the standby which takes over from a series' cluster.
//!
//! It is the only way to reach a primary that the standby takes for lost: a primary that finds the
//! marker in its series retires.

use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::keys::Keys;
use crate::manifest::{read_json, to_json};
use crate::object::{Kind, Reader, seal};

/// The marker's name within a series' folder.
const NAME: &str = "successor.crb";

/// Maximum stored size of a marker, which holds one id. Beyond: it is damaged.
const BYTES_MAX: u64 = 64 << 10;

/// The standby that takes over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Successor {
    /// The standby's cluster.
    pub cluster_id: String,
}

impl Successor {
    /// Reads the marker of `series`, a name from [`crate::layout::series`]. Without a marker it
    /// costs one listing, since some buckets deny reading an object that is missing.
    pub async fn read(
        bucket: &dyn Bucket,
        series: &str,
        keys: &Keys,
    ) -> Result<Option<Successor>, Error> {
        if !bucket.list(series).await?.objects.iter().any(|(name, _)| name == NAME) {
            return Ok(None);
        }
        let name = format!("{series}/{NAME}");
        let stored = bucket.get(&name, BYTES_MAX).await?;
        let object = bucket.url().object(&name);
        read_json(&mut Reader::open(stored, Kind::Successor, &name, keys, &object)?).map(Some)
    }

    /// Puts the marker, which is durable when it returns. It replaces any other, so read first. The
    /// first key encrypts it, and `salt` must be random.
    pub async fn put(
        &self,
        bucket: &dyn Bucket,
        series: &str,
        keys: &Keys,
        salt: [u8; 32],
    ) -> Result<(), Error> {
        let name = format!("{series}/{NAME}");
        let stored = seal(Kind::Successor, &name, keys, salt, &to_json(self));
        bucket.put(&name, stored).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BucketUrl, Buckets, RealBuckets};

    #[tokio::test]
    async fn a_marker_belongs_to_one_series_and_damage_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let url = BucketUrl::parse(folder.path().to_str().unwrap()).unwrap();
        let (bucket, keys) = (RealBuckets::new().open(&url).unwrap(), Keys::new(Vec::new()));
        let successor = Successor { cluster_id: "west".to_owned() };
        successor.put(&*bucket, "a", &keys, [1; 32]).await.unwrap();
        assert_eq!(Successor::read(&*bucket, "a", &keys).await, Ok(Some(successor)));
        assert_eq!(Successor::read(&*bucket, "b", &keys).await, Ok(None));

        let stored = bucket.get("a/successor.crb", BYTES_MAX).await.unwrap();
        bucket.put("b/successor.crb", stored).await.unwrap();
        let moved = Successor::read(&*bucket, "b", &keys).await;
        assert!(matches!(moved, Err(Error::Damaged { .. })), "{moved:?}");
    }
}
