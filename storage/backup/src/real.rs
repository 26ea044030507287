//! Opens the folder or cloud bucket that a URL names.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::bucket::{Bucket, Buckets};
#[cfg(feature = "cloud")]
use crate::cloud::Clouds;
use crate::error::Error;
use crate::folder::{FOLDER_THREADS_MAX, Folder, THREADS_MAX, Threads};
use crate::url::BucketUrl;

/// Folders and, with the feature `cloud`, S3, GCS and Azure. A process needs one: it holds the
/// limits on threads and the connections.
pub struct RealBuckets {
    threads: Arc<Semaphore>,
    /// An entry lives as long as a bucket or a thread uses it, so that opening a hung folder
    /// again gives no new threads.
    folder_threads: Mutex<BTreeMap<BucketUrl, Weak<Semaphore>>>,
    #[cfg(feature = "cloud")]
    clouds: Clouds,
}

impl RealBuckets {
    /// Takes the clouds' settings and credentials from the process's environment.
    pub fn new() -> Self {
        Self::with_variables(std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }))
    }

    /// Takes them from a list of environment variables. If it holds no credentials, a cloud bucket
    /// asks the cloud's instance metadata service, so tests must give credentials and an endpoint.
    pub fn with_variables(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        #[cfg(not(feature = "cloud"))]
        let _ = variables;
        Self {
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
            folder_threads: Mutex::default(),
            #[cfg(feature = "cloud")]
            clouds: Clouds::new(variables),
        }
    }

    /// Returns whether `url` is a folder, or the variables give a key for its cloud. Otherwise a
    /// call to its bucket may ask the instance metadata service.
    pub fn has_credentials(&self, url: &BucketUrl) -> bool {
        #[cfg(feature = "cloud")]
        if self.clouds.has_key(url) {
            return true;
        }
        url.is_folder()
    }

    fn threads(&self, url: &BucketUrl) -> Threads {
        let mut folders = self.folder_threads.lock();
        folders.retain(|_, threads| threads.strong_count() > 0);
        let of_folder = folders.get(url).and_then(Weak::upgrade);
        let of_folder = of_folder.unwrap_or_else(|| Arc::new(Semaphore::new(FOLDER_THREADS_MAX)));
        folders.insert(url.clone(), Arc::downgrade(&of_folder));
        Threads { of_folder, of_all: Arc::clone(&self.threads) }
    }
}

impl Default for RealBuckets {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for RealBuckets {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RealBuckets").finish_non_exhaustive()
    }
}

impl Buckets for RealBuckets {
    fn open(&self, url: &BucketUrl) -> Result<Arc<dyn Bucket>, Error> {
        url.check()?;
        match url.to_path() {
            Some(path) => Ok(Arc::new(Folder::new(url.clone(), path, self.threads(url)))),
            #[cfg(feature = "cloud")]
            None => self.clouds.open(url),
            #[cfg(not(feature = "cloud"))]
            None => Err(Error::Invalid(format!(
                "cannot open {url}: this build supports only folders; for S3, GCS and Azure, \
                 build with `cargo build --release -p coracle-cli --features cloud`"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_a_folder_again_gives_no_new_threads() {
        let buckets = RealBuckets::with_variables([]);
        let [hung, other] = ["/hung", "/other"].map(|path| BucketUrl::parse(path).unwrap());
        let permit = buckets.threads(&hung).of_folder.try_acquire_owned().unwrap();
        assert_eq!(buckets.threads(&hung).of_folder.available_permits(), FOLDER_THREADS_MAX - 1);
        drop(permit);
        assert_eq!(buckets.threads(&other).of_folder.available_permits(), FOLDER_THREADS_MAX);
        assert_eq!(buckets.folder_threads.lock().len(), 1);
    }

    #[cfg(feature = "cloud")]
    #[test]
    fn only_a_key_for_its_own_cloud_gives_a_bucket_credentials() {
        let urls =
            ["/b", "s3://bk", "gs://bk", "az://bk"].map(|url| BucketUrl::parse(url).unwrap());
        let with = |names: &[&str], value: &str| {
            let variables = names.iter().map(|name| ((*name).to_owned(), value.to_owned()));
            let buckets = RealBuckets::with_variables(variables);
            urls.each_ref().map(|url| buckets.has_credentials(url))
        };
        let only_folder = [true, false, false, false];
        assert_eq!(with(&["AWS_PROFILE", "AZURE_STORAGE_ACCOUNT"], "x"), only_folder);
        assert_eq!(with(&["AWS_ACCESS_KEY_ID"], " "), only_folder);
        assert_eq!(with(&["AZURE_STORAGE_KEY", "AZURE_CREDENTIAL_TYPE"], "x"), only_folder);
        assert_eq!(with(&["AWS_ACCESS_KEY_ID"], "x"), [true, true, false, false]);
        assert_eq!(with(&["GOOGLE_APPLICATION_CREDENTIALS"], "x"), [true, false, true, false]);
        assert_eq!(with(&["AZURE_STORAGE_KEY"], "x"), [true, false, false, true]);
    }

    #[cfg(not(feature = "cloud"))]
    #[test]
    fn a_cloud_url_names_the_missing_feature() {
        let opened = RealBuckets::with_variables([]).open(&BucketUrl::parse("s3://b").unwrap());
        assert!(opened.err().unwrap().to_string().contains("--features cloud"));
    }
}
