//! Gives the commands what they take from outside their process: buckets and random numbers.

use std::sync::Arc;

use coracle_backup::{Bucket, BucketUrl, Buckets, Error, RealBuckets};

/// Opens the bucket at a URL.
pub(crate) fn open_bucket(url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
    RealBuckets::new().open(url)
}

/// Returns a random number, as for a fence or the id of an attempt.
pub(crate) fn random_id() -> u64 {
    rand::random()
}

/// Returns the salt for an object of a backup.
pub(crate) fn salt() -> [u8; 32] {
    rand::random()
}
