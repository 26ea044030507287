//! Defines the errors of buckets and their objects, by what the caller must do.

/// A failure to read or write a backup. `object` is the object's full URL or, where the bucket is
/// unknown, its name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The object does not exist.
    #[error("{object} is missing")]
    Missing {
        /// The object.
        object: String,
    },
    /// The object is not what was written under its name.
    #[error("{object} is damaged: {why}")]
    Damaged {
        /// The object.
        object: String,
        /// The check that failed.
        why: String,
    },
    /// None of the keys decrypts the object.
    #[error("{object} is encrypted with key {key_id}, which was not given")]
    NoKey {
        /// The object.
        object: String,
        /// Id of the key that encrypted it.
        key_id: String,
    },
    /// The bucket refuses the credentials or the request. A retry fails the same way.
    #[error("no access to {object}: {why}")]
    Denied {
        /// The object.
        object: String,
        /// The bucket's answer.
        why: String,
    },
    /// The bucket failed or did not answer in time. A retry may succeed.
    #[error("cannot reach {object}: {why}")]
    Unavailable {
        /// The object.
        object: String,
        /// The cause.
        why: String,
    },
    /// A URL, key file or request is invalid, or needs another build or a newer release.
    #[error("{0}")]
    Invalid(String),
}
