//! Counts the instructions of a microbenchmark over all threads. Runs this binary under `valgrind`
//! with and without the operations; the difference barely depends on other load on the machine.

use std::io::ErrorKind;
use std::path::Path;

use tokio::process::Command;

use crate::failure::Failure;

/// Returns instructions per operation, or `None` if `valgrind` is not installed. `without` caches
/// the count for a run with no operations.
pub(super) async fn per_operation(
    dir: &Path,
    part: &str,
    operations: u64,
    without: &mut Option<u64>,
) -> Result<Option<f64>, Failure> {
    if cfg!(test) {
        // The current executable is the test binary.
        return Ok(None);
    }
    if without.is_none() {
        *without = run(dir, part, 0).await?.map(|(instructions, _)| instructions);
    }
    let Some(without) = *without else { return Ok(None) };
    let counted = run(dir, part, operations).await?;
    Ok(counted.map(|(with, done)| with.saturating_sub(without) as f64 / done.max(1) as f64))
}

/// Returns the instruction count and the operation count of one run.
async fn run(dir: &Path, part: &str, operations: u64) -> Result<Option<(u64, u64)>, Failure> {
    let this = std::env::current_exe().map_err(Failure::of("locate the current executable"))?;
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=cachegrind", "--cache-sim=no", "--cachegrind-out-file=/dev/null"]);
    valgrind.arg(this).args(["part", part, &operations.to_string(), "--dir"]).arg(dir);
    let output = match valgrind.kill_on_drop(true).output().await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        output => output.map_err(Failure::of("start valgrind"))?,
    };
    let [out, err] = [output.stdout, output.stderr].map(|out| String::from_utf8(out).ok());
    let instructions = err.as_deref().and_then(instructions);
    let done = out.as_deref().and_then(|out| out.trim().parse().ok());
    match (instructions, done) {
        (Some(instructions), Some(done)) => Ok(Some((instructions, done))),
        _ => {
            let why = err.unwrap_or_default();
            Err(Failure::new(format!("count the instructions of {part:?}: {}", why.trim())))
        }
    }
}

/// Parses valgrind's summary line: `==7== I   refs:      1,234`.
fn instructions(summary: &str) -> Option<u64> {
    let refs = summary.lines().find_map(|line| {
        let (name, count) = line.rsplit_once(" refs:")?;
        name.trim_end().ends_with(" I").then_some(count)
    });
    refs?.trim().replace(',', "").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_valgrind_summary() {
        let summary =
            "==7== Cachegrind\n==7== \n==7== I   refs:      1,234,567\n==7== D   refs:  8\n";
        assert_eq!(instructions(summary), Some(1_234_567));
        assert_eq!(instructions("==7== I refs:        12\n"), Some(12));
        assert_eq!(instructions("==7== D   refs:  8\nterminate\n"), None);
    }
}
