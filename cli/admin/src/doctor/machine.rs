//! Checks whether this machine can run a node with the given settings. Changes nothing.

mod check;
mod owner;
mod disk;
mod network;
mod storage_key;
mod system;

use std::path::{Path, PathBuf};

use coracle_cli_base::args::Settings;
use coracle_cli_base::output::date;
use coracle_cli_base::world::now_ms;
use coracle_proto::credentials::CertificateInfo;
use coracle_server_base::config::Config;
use coracle_server_security::tls::Tls;

pub(super) use check::Check;
use check::Verdict;

/// The settings file that the packages install and their service reads.
const PACKAGE_CONFIG: &str = "/etc/coracle/coracle.toml";

/// Runs all checks. Without valid settings, runs only those that need none.
pub(super) async fn check(settings: &Settings) -> Vec<Check> {
    let file = settings_file(settings);
    let config = match coracle_cli_base::settings::load(settings, file.as_deref()) {
        Ok(config) => config,
        Err(failure) => {
            let invalid = Check::new("settings", Verdict::Critical, failure.what)
                .advice("correct that, then repeat this command for the remaining checks");
            return vec![invalid, system::clock().await, system::file_handles()];
        }
    };
    let source = match file {
        Some(file) => format!("valid, from {}", file.display()),
        None => "valid, without a file; --config FILE names one".to_owned(),
    };
    let disk = disk::check(config.node.data_dir.clone(), config.storage.disk_reserve_bytes);
    let (clock, disk, ports, seeds) =
        tokio::join!(system::clock(), disk, network::ports(&config), network::seeds(&config));
    let mut checks = vec![Check::new("settings", Verdict::Ok, source), clock];
    checks.extend(disk);
    checks.extend(ports);
    checks.extend([system::file_handles(), credentials(&config)]);
    checks.extend(storage_key::check(&config));
    checks.extend(seeds);
    checks
}

/// Returns the given file, or the package's unless the flags describe another node.
fn settings_file(settings: &Settings) -> Option<PathBuf> {
    let package = Path::new(PACKAGE_CONFIG);
    let applies = || settings.data_dir.is_none() && package.exists();
    settings.config.clone().or_else(|| applies().then(|| package.to_owned()))
}

fn credentials(config: &Config) -> Check {
    match Tls::inspect(config) {
        Err(why) => Check::new("credentials", Verdict::Critical, why),
        Ok(Some(status)) => judge_certificate(status.first_to_end(), now_ms()),
        // Valid settings allow plain text beyond loopback only on request.
        Ok(None) if config.listen.insecure => {
            Check::new("credentials", Verdict::Ok, "none: plain text, by listen.insecure")
        }
        Ok(None) => Check::new("credentials", Verdict::Ok, "none: plain text on loopback"),
    }
}

/// Warns in the last quarter of a certificate's life, as a running node does.
fn judge_certificate(certificate: &CertificateInfo, now_ms: u64) -> Check {
    let Some(end_ms) = certificate.expires_at_ms else {
        return Check::new("credentials", Verdict::Ok, "the node's certificate is valid");
    };
    let (holder, advice) = match certificate.is_authority {
        true => (format!("CA {}", certificate.subject), "have its issuer renew it"),
        false => (
            "the node's certificate".to_owned(),
            "coracle cert node, then copy node.pem to every node",
        ),
    };
    let evidence = format!("{holder} is valid until {}", date(end_ms));
    match end_ms.saturating_sub(now_ms) > end_ms.saturating_sub(certificate.starts_at_ms) / 4 {
        true => Check::new("credentials", Verdict::Ok, evidence),
        false => Check::new("credentials", Verdict::Warning, evidence).advice(advice),
    }
}

#[cfg(test)]
mod tests {
    use coracle_proto::credentials::Sha256;

    use super::*;

    #[test]
    fn a_certificate_in_its_last_quarter_is_a_problem() {
        let is_problem = |expires_at_ms, now_ms| {
            let certificate = CertificateInfo {
                key_hash: Sha256::of(b""),
                subject: String::new(),
                issuer: String::new(),
                names: Vec::new(),
                addresses: Vec::new(),
                starts_at_ms: 100,
                expires_at_ms,
                is_authority: false,
            };
            judge_certificate(&certificate, now_ms).is_problem()
        };
        assert!(is_problem(Some(500), 400));
        assert!(!is_problem(Some(500), 399) && !is_problem(None, 400));
    }
}
