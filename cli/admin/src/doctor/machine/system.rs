//! Checks what the operating system provides: a synchronized clock and enough file handles.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::process::Command;

use super::check::{Check, Verdict};

/// Timeout of a program that reports on the clock. It asks a local service.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(2);

/// File handles below which a node lets even few replicas keep fewer files open, which slows reads.
const FILE_HANDLES_MIN: u64 = 8_192;

/// Asks systemd, which reports the kernel's view of any NTP service, and otherwise chrony.
pub(super) async fn clock() -> Check {
    let systemd = ask("timedatectl", &["show", "--property=NTPSynchronized", "--value"]);
    let chrony = ask("chronyc", &["-n", "tracking"]);
    let (systemd, chrony) = tokio::join!(systemd, chrony);
    judge_clock(systemd.as_deref(), chrony.as_deref())
}

/// Returns a program's output, or `None` if it is missing, fails or hangs.
async fn ask(program: &str, args: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(PROGRAM_TIMEOUT, command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn judge_clock(systemd: Option<&str>, chrony: Option<&str>) -> Check {
    let leap_status = chrony.and_then(|text| text.lines().find(|it| it.starts_with("Leap status")));
    let (program, is_synchronized) = match (systemd.map(str::trim), leap_status) {
        (Some("yes"), _) => ("timedatectl", true),
        // chrony informs the kernel only with its rtcsync option.
        (_, Some(line)) => ("chronyc", !line.contains("Not synchronised")),
        (Some("no"), None) => ("timedatectl", false),
        _ => {
            return Check::new(
                "clock",
                Verdict::Unknown,
                "neither timedatectl nor chronyc answers",
            )
            .advice("check that NTP runs; for a container, on its host");
        }
    };
    match is_synchronized {
        true => Check::new("clock", Verdict::Ok, format!("synchronized, says {program}")),
        false => Check::new("clock", Verdict::Warning, format!("not synchronized, says {program}"))
            .advice("start an NTP service, for example: timedatectl set-ntp true"),
    }
}

/// Checks the hard limit, to which a node raises its soft limit.
pub(super) fn file_handles() -> Check {
    judge_file_handles(getrlimit(Resource::Nofile).maximum)
}

fn judge_file_handles(limit: Option<u64>) -> Check {
    let check = |verdict, limit: &str| {
        Check::new("file_handles", verdict, format!("{limit} for a node started from this shell"))
    };
    match limit {
        None => check(Verdict::Ok, "unlimited"),
        Some(limit) if limit >= FILE_HANDLES_MIN => check(Verdict::Ok, &limit.to_string()),
        Some(limit) => check(Verdict::Warning, &format!("only {limit}")).advice(format!(
            "raise ulimit -Hn, or a service's LimitNOFILE, to at least {FILE_HANDLES_MIN}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn either_program_can_vouch_for_the_clock() {
        let (normal, lost) =
            ("Stratum : 3\nLeap status : Normal", "Leap status : Not synchronised");
        for (systemd, chrony, verdict) in [
            (Some("yes\n"), None, Verdict::Ok),
            (Some("no\n"), None, Verdict::Warning),
            (Some("no\n"), Some(normal), Verdict::Ok),
            (None, Some(lost), Verdict::Warning),
            (Some(""), Some("506 Cannot talk to daemon"), Verdict::Unknown),
            (None, None, Verdict::Unknown),
        ] {
            assert_eq!(judge_clock(systemd, chrony).verdict, verdict, "{systemd:?} {chrony:?}");
        }
    }

    #[test]
    fn a_low_limit_of_file_handles_is_a_problem() {
        let limits = [Some(FILE_HANDLES_MIN - 1), Some(FILE_HANDLES_MIN), None];
        assert_eq!(limits.map(|it| judge_file_handles(it).is_problem()), [true, false, false]);
    }
}
