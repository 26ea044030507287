//! Asks a simulated node's HTTP port, as a kubelet or an autoscaler does.

use std::time::Duration;

use coracle_server_base::net::Net;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{SimCluster, listen_address};

/// Time after which a request counts as failed, as for an autoscaler.
const TIMEOUT: Duration = Duration::from_secs(3);

impl SimCluster {
    /// Returns the body of an answer with the status 200.
    pub async fn http_get(&self, at: usize, path: &str) -> Result<String, String> {
        let mut answer = String::new();
        let exchange = async {
            let mut stream = self.net.host("kubelet").connect(&listen_address(at, 7600)).await?;
            stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
            stream.read_to_string(&mut answer).await
        };
        let failed = |why: &str| format!("{path} on {}: {why}", self.name(at));
        let exchanged = timeout(TIMEOUT, exchange).await.map_err(|_| failed("no answer"))?;
        exchanged.map_err(|error| failed(&error.to_string()))?;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1) {
            Some("200") => Ok(body.to_owned()),
            _ => Err(failed(body.trim_end())),
        }
    }
}
