//! Implements `coracle cert revoke`, the only `cert` command that needs a cluster.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_cli_base::args::Global;
use coracle_cli_base::context::read_bundle;
use coracle_cli_base::failure::Failure;
use coracle_cli_base::output::Output;
use coracle_cli_base::quote::{printable, shell_word};
use coracle_cli_base::world::now_ms;
use coracle_proto::credentials::{Bundle, CertificateInfo, Sha256};

use super::connection::{self, Connection};

/// Revokes the key of the certificate in a file, or else the key with a hash.
pub async fn run(
    file: Option<&Path>,
    key: Option<Sha256>,
    global: &Global,
    output: &Output,
) -> Result<(), Failure> {
    let (key, names) = match file {
        Some(file) => {
            let CertificateInfo { key_hash, names, subject, .. } =
                holder(&read_bundle(file)?, file)?;
            (key_hash, if names.is_empty() { subject } else { names.join(", ") })
        }
        None => (key.expect("the parser requires a file or a key"), String::new()),
    };
    let what = match file {
        Some(_) => format!("the certificate of {} (key {key})", printable(&names)),
        None => format!("key {key}"),
    };
    let connection = Connection::open(global).await?;
    let result = connection.access.revoke_key(key, &names).await;
    let mut earlier = file.map(predecessors).unwrap_or_default();
    if result.is_ok() && !earlier.is_empty() {
        let revoked = connection.policy().await?.revoked;
        earlier.retain(|(_, key)| revoked.iter().all(|it| it.key_hash != *key));
    }
    let result = result.map(|mut changed| {
        changed.warnings.extend(earlier.iter().map(|(path, _)| {
            let path = shell_word(&path.to_string_lossy());
            format!("an earlier certificate is not revoked: coracle cert revoke {path}")
        }));
        changed
    });
    connection::changed(format!("revoke {what}"), result)?.print(
        &format!("revoked {what}"),
        &format!("{what} is revoked"),
        output,
    )
}

/// Returns the files that renewals have left beside `file`, with their keys, unless they have expired.
fn predecessors(file: &Path) -> Vec<(PathBuf, Sha256)> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.split_once(".previous.").map(|(stem, _)| stem).or(name.strip_suffix(".pem"));
    let start = format!("{}.previous.", stem.unwrap_or(&name));
    let names = fs::read_dir(file.with_file_name(".")).into_iter().flatten().flatten();
    let names = names.map(|entry| entry.file_name());
    let valid = |path: PathBuf| {
        let info = holder(&read_bundle(&path).ok()?, &path).ok()?;
        info.expires_at_ms.is_none_or(|end| end > now_ms()).then_some((path, info.key_hash))
    };
    let kept = names.filter(|name| name.to_string_lossy().starts_with(&start));
    kept.map(|name| file.with_file_name(name)).filter_map(valid).collect()
}

/// Returns the certificate that matches the key or, without a key, the only one that is no CA.
fn holder(bundle: &Bundle, file: &Path) -> Result<CertificateInfo, Failure> {
    let mut candidates: Vec<CertificateInfo> = match bundle.holder() {
        Some(holder) => vec![holder],
        None => bundle.authorities.iter().flat_map(|der| CertificateInfo::parse(der)).collect(),
    };
    candidates.retain(|certificate| !certificate.is_authority);
    let file = file.display();
    match (candidates.pop(), candidates.len()) {
        (Some(holder), 0) => Ok(holder),
        (Some(_), others) => {
            Err(Failure::usage(format!("{file} has {} certificates besides CAs", others + 1))
                .next("revoke them one at a time, each from a file of its own"))
        }
        (None, _) => Err(Failure::usage(format!("{file} is a CA, which cannot be revoked"))
            .next("replace it: coracle cert rotate")),
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    /// Returns a self-signed certificate and its key.
    fn pem(name: &str, is_ca: IsCa) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = is_ca;
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn the_holder_is_found_with_or_without_its_key() {
        let (ca, ca_key) = pem("ca", IsCa::Ca(BasicConstraints::Unconstrained));
        let ((a, a_key), (b, _)) = (pem("a", IsCa::NoCa), pem("b", IsCa::NoCa));
        let of = |parts: &[&str]| {
            holder(&Bundle::parse(parts.concat().as_bytes()).unwrap(), Path::new("x.pem"))
        };
        let expected = of(&[&a]).unwrap();
        assert_eq!(expected.names, ["a"]);
        assert_eq!(of(&[&ca, &a]).unwrap(), expected);
        assert_eq!(of(&[&ca, &b, &a_key, &a]).unwrap(), expected);
        assert!(of(&[&a, &b]).unwrap_err().what.contains("2 certificates"));
        for authority in [of(&[&ca]), of(&[&ca, &ca_key])] {
            assert!(authority.unwrap_err().next.unwrap().contains("coracle cert rotate"));
        }
    }
}
