//! Checks the span trees of puts from Rust, Python, Node.js and plain gRPC, before and after the
//! leader is killed. The check is a Python script, because its collector uses OpenTelemetry's own
//! protos. It runs this command again for each put from Rust.

use std::path::PathBuf;

use coracle_client::{Client, TraceContext};

use crate::testbed::driver::Mode;
use crate::testbed::{binary, block_on};

/// Options of the test.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Binary of the servers (default: `coracle` next to this binary)
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
    /// Only send one put to these seeds, below this traceparent
    #[arg(long, num_args = 2, hide = true)]
    pub put: Vec<String>,
}

/// Runs the test, prints the results, and returns whether it passed.
pub fn run(opts: &Options) -> Result<bool, String> {
    block_on(check(opts))
}

async fn check(opts: &Options) -> Result<bool, String> {
    if let [seeds, parent] = &opts.put[..] {
        let put = put(seeds, TraceContext::parse(parent)).await;
        return put.map(|()| true).map_err(|error| error.to_string());
    }
    let harness = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut script = Mode::PythonThreads.script("traces");
    script.arg(binary(opts.program.clone())?).arg(harness);
    let status = script.status().await;
    Ok(status.map_err(|error| format!("cannot run Python: {error}"))?.success())
}

async fn put(seeds: &str, parent: Option<TraceContext>) -> Result<(), coracle_client::Error> {
    let builder = Client::builder().seeds(seeds.split(',')).trace_context(move || parent);
    let client = builder.connect().await?;
    client.put("secret-key", "secret-value").await?;
    client.close().await;
    Ok(())
}
