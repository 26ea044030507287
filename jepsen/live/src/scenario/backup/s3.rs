//! Runs SeaweedFS as an S3 server that listens on loopback, checks signatures, and connects to
//! nothing but itself.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coracle_server_base::net::{QUIET_PORTS, free_addresses};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

/// The bucket's name.
pub(super) const BUCKET: &str = "backups";

const ACCESS_KEY: &str = "jepsen";
const SECRET_KEY: &str = "only-for-this-test";
const REGION: &str = "us-east-1";

/// The flags that take a port. The S3 API comes first.
const PORT_FLAGS: [&str; 8] = [
    "s3.port",
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

const FLAGS: &[&str] = &[
    "server",
    "-s3",
    "-dir=.",
    "-ip=127.0.0.1",
    "-ip.bind=127.0.0.1",
    "-s3.ip.bind=127.0.0.1",
    "-s3.config=identities.json",
    "-s3.port.iceberg=0",
    "-s3.localSocket=s3.sock",
    "-filer.localSocket=filer.sock",
    "-master.telemetry=false",
    "-master.peers=none",
    "-master.volumeSizeLimitMB=256",
    "-volume.max=1024",
    "-volume.minFreeSpace=64MiB",
];

/// Startup timeout, sized for a slow machine.
const START_DEADLINE: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(200);

/// A running server with one bucket. Dropping it kills the process.
pub(super) struct S3 {
    child: Child,
    address: SocketAddr,
    /// Unix sockets that the server always puts in `/tmp`, and leaves there when it is killed.
    sockets: Vec<String>,
}

impl S3 {
    /// Starts `weed` with its files in `root`, and returns once it stores objects.
    pub(super) async fn start(weed: &Path, root: &Path) -> Result<S3, String> {
        let mut s3 = S3::spawn(weed, root).map_err(|error| format!("start SeaweedFS: {error}"))?;
        let (deadline, log) = (Instant::now() + START_DEADLINE, root.join("s3.log"));
        let mut stored = 0;
        loop {
            // A repeated creation fails, so only the object counts.
            s3.put(BUCKET, "", SECRET_KEY).await?;
            let status = s3.put(&format!("{BUCKET}/ready"), "yes", SECRET_KEY).await?;
            stored += u32::from(status == "200");
            // Once the first write has created a volume, SeaweedFS holds all others back until it
            // has run for 15 s. Only the second write shows that this time is over.
            if stored == 2 {
                break;
            }
            if !matches!(s3.child.try_wait(), Ok(None)) || Instant::now() >= deadline {
                return Err(format!(
                    "SeaweedFS did not start (HTTP status {status}): see {}. ./x jepsen restore \
                     installs it on x86_64; elsewhere pass --weed FILE or --bucket folder",
                    log.display()
                ));
            }
            sleep(POLL).await;
        }
        match s3.put(&format!("{BUCKET}/ready"), "no", "another-secret").await?.as_str() {
            "403" => Ok(s3),
            status => Err(format!("SeaweedFS answers a wrong signature with status {status}")),
        }
    }

    fn spawn(weed: &Path, root: &Path) -> io::Result<S3> {
        let (dir, log) = (root.join("s3"), File::create(root.join("s3.log"))?);
        fs::create_dir(&dir)?;
        let identities = serde_json::json!({"identities": [{
            "name": "jepsen",
            "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(dir.join("identities.json"), identities.to_string())?;
        let host = Ipv4Addr::LOCALHOST.into();
        let addresses = free_addresses(host, QUIET_PORTS, PORT_FLAGS.len(), &mut rand::rng())?;
        let ports = PORT_FLAGS.iter().zip(&addresses);
        let socket = |(flag, address): (&&str, &SocketAddr)| {
            let service = flag.strip_suffix(".port.grpc")?;
            Some(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", address.port()))
        };
        let sockets = ports.clone().filter_map(socket).collect();
        // A bare name is looked up on the PATH.
        let weed = if weed.exists() { std::path::absolute(weed)? } else { weed.to_owned() };
        // The kernel ends the server with the harness, even while it is paused.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(weed).args(FLAGS);
        command.args(ports.map(|(flag, address)| format!("-{flag}={}", address.port())));
        // Nothing of the user's configuration, credentials or proxies may reach it.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", &dir).env("TMPDIR", &dir).env("AWS_EC2_METADATA_DISABLED", "true");
        command.current_dir(&dir).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        Ok(S3 { child: command.spawn()?, address: addresses[0], sockets })
    }

    /// Sends a signed PUT, and returns the HTTP status: "000" without a response.
    async fn put(&self, path: &str, body: &str, secret: &str) -> Result<String, String> {
        let mut curl = tokio::process::Command::new("curl");
        curl.args(["--disable", "--silent", "--noproxy", "*", "--max-time", "20"]);
        curl.args(["--output", "/dev/null", "--write-out", "%{http_code}", "--request", "PUT"]);
        curl.args(["--aws-sigv4", &format!("aws:amz:{REGION}:s3")]);
        curl.args(["--user", &format!("{ACCESS_KEY}:{secret}"), "--data-binary", body]);
        curl.args(["--header", "Content-Type: application/octet-stream"]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        let output = curl.arg(format!("http://{}/{path}", self.address)).output().await;
        let output = output.map_err(|error| format!("curl: {error}"))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the environment of its clients. With static credentials they ask no metadata
    /// service, and that service's address points here all the same.
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.address);
        let variables = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_REGION", REGION),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_METADATA_ENDPOINT", endpoint.as_str()),
            ("NO_PROXY", "127.0.0.1"),
        ];
        variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Pauses the server with SIGSTOP, or resumes it. Paused, it accepts connections but is silent.
    pub(super) fn pause(&self, paused: bool) -> Result<(), String> {
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        kill_process(Pid::from_child(&self.child), signal)
            .map_err(|error| format!("signal SeaweedFS: {error}"))
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        for socket in &self.sockets {
            // Other releases may not create them.
            let _ = fs::remove_file(socket);
        }
    }
}
