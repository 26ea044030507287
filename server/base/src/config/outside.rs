//! Checks that the operator's files are outside an encrypted data directory.
#![allow(clippy::disallowed_methods, reason = "only the OS knows a file's real path")]

use std::path::{Path, PathBuf};

use super::{AuditTarget, Config};

/// Refuses the operator's files inside the data directory, where every copy would include them.
pub fn check_outside(config: &Config) -> Result<(), String> {
    let audit = match &config.observability.audit {
        AuditTarget::File(path) => Some(path.clone()),
        AuditTarget::Log | AuditTarget::Off => None,
    };
    let paths = config.backup.allow.iter().map(|url| PathBuf::from(url.to_string()));
    let folders: Vec<PathBuf> = paths.filter(|path| path.is_absolute()).collect();
    let dir = real_path(&config.node.data_dir);
    // A link in the directory counts too, wherever it leads.
    let is_inside =
        |path: &&PathBuf| path.ancestors().take(2).any(|it| real_path(it).starts_with(&dir));
    for (setting, paths) in [
        ("storage.keys", config.storage.keys.as_slice()),
        ("backup.keys", config.backup.keys.as_slice()),
        ("backup.allow", folders.as_slice()),
        ("tls.credentials", config.tls.credentials.as_slice()),
        ("tls.client_ca", config.tls.client_ca.as_slice()),
        ("tls.issuer_token", config.tls.issuer_token.as_slice()),
        ("observability.audit", audit.as_slice()),
    ] {
        if let Some(path) = paths.iter().find(is_inside) {
            return Err(format!(
                "{} ({setting}) is inside the data directory, and storage.keys cannot protect it \
                 there: move it elsewhere",
                path.display()
            ));
        }
    }
    Ok(())
}

/// Resolves the links in as much of a path as exists.
pub fn real_path(path: &Path) -> PathBuf {
    let path = Path::new(".").join(path);
    let resolve = |part: &Path| Some(part.canonicalize().ok()?.join(path.strip_prefix(part).ok()?));
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}
