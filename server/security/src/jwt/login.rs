//! Reads the token with which a node fetches keys from a server that refuses anonymous callers.

use std::path::PathBuf;
use std::sync::Arc;

use coracle_storage_env::Exec;
use coracle_storage_env::fs::{Fs, read_file};
use hyper::header::HeaderValue;
use tokio::sync::oneshot;

use super::url::HttpsUrl;

/// A node's token, and the one host that may see it. Both are settings of the node: in the policy,
/// they would let an administrator send any file of the node to any server.
#[derive(Clone)]
pub struct Login {
    /// The node's `tls.issuer_token_host`.
    pub host: String,
    /// Its `tls.issuer_token`. Every request reads it again, since Kubernetes renews it.
    pub file: PathBuf,
    /// Files.
    pub fs: Arc<dyn Fs>,
}

impl Login {
    /// Returns whether requests to `url` carry the token.
    pub(super) fn is_for(&self, url: &HttpsUrl) -> bool {
        url.server_name.to_str().eq_ignore_ascii_case(&self.host)
    }

    /// Reads the token as an `authorization` header. The caller must apply a timeout.
    pub(super) async fn header(&self, exec: &dyn Exec) -> Result<HeaderValue, String> {
        let (Login { file, fs, .. }, (sender, receiver)) = (self.clone(), oneshot::channel());
        exec.blocking(Box::new(move || {
            // The caller may have timed out.
            let _ = sender.send(read_file(&*fs, &file));
        }));
        let unusable = |cause: String| {
            let file = self.file.display();
            format!("cannot use {file} (tls.issuer_token): {cause}; give every node the token")
        };
        let read = receiver.await.map_err(|_| "the node is stopping; retry".to_owned())?;
        let bytes = read.map_err(|error| unusable(error.to_string()))?;
        let text = format!("Bearer {}", String::from_utf8_lossy(&bytes).trim());
        HeaderValue::from_str(&text).map_err(|_| unusable("it is not one line of text".to_owned()))
    }
}
