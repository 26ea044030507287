//! Checks the files of `storage.keys` against the key id in the data directory.
//! `storage/FORMAT.md` specifies both. The tests in `cli/tests/it/e2e/backup/at_rest.rs` compare
//! the verdicts with those of a node.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use coracle_cli_base::encoding::hex;
use coracle_server_base::config::{Config, check_outside, read_storage_key};

use super::check::{Check, Verdict};

/// Bytes read from a file. Those that this check reads are shorter.
const FILE_BYTES_MAX: u64 = 4_096;

/// What a directory may hold and still be new.
const LEFTOVERS: [&str; 4] = ["LOCK", "PROBE", "ENCRYPTION.new", "lost+found"];

type Finding = (Verdict, String);

/// Returns `None` for a plain directory without keys.
pub(super) fn check(config: &Config) -> Option<Check> {
    let storage = &config.storage;
    if !storage.keys.is_empty()
        && let Err(why) = check_outside(config)
    {
        return Some(Check::new("storage_key", Verdict::Critical, why));
    }
    check_keys(&config.node.data_dir, &storage.keys, storage.allow_unencrypted)
}

fn check_keys(dir: &Path, keys: &[PathBuf], allows_unencrypted: bool) -> Option<Check> {
    if keys.is_empty() && !dir.join("ENCRYPTION").exists() && !looks_encrypted(dir) {
        return None;
    }
    let (mut ids, mut lines, mut defects) = (Vec::new(), Vec::new(), Vec::new());
    for path in keys {
        match read_id(path) {
            Ok(id) => {
                lines.push(format!("{} has the id {id}", path.display()));
                ids.push(id);
            }
            Err((verdict, why)) if ids.is_empty() => {
                return Some(Check::new("storage_key", verdict, why));
            }
            Err((verdict, why)) => {
                lines.push(why);
                defects.push(verdict);
            }
        }
    }
    let (verdict, evidence) = judge(dir, &ids, allows_unencrypted);
    // A node starts without a later key, unless its directory needs that one.
    let verdict = match verdict {
        Verdict::Critical if defects.contains(&Verdict::Unknown) => Verdict::Unknown,
        _ => defects.into_iter().map(|it| it.min(Verdict::Warning)).fold(verdict, Verdict::max),
    };
    let evidence = [vec![evidence], lines].concat().join("\n");
    Some(Check::new("storage_key", verdict, evidence))
}

fn judge(dir: &Path, ids: &[String], allows_unencrypted: bool) -> Finding {
    let path = dir.join("ENCRYPTION");
    let file = match read(&path) {
        Ok(file) => file,
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return (Verdict::Unknown, format!("{}: {error}", path.display()));
        }
        Err(_) if looks_encrypted(dir) => {
            let why = "the directory seems to be encrypted, but its file ENCRYPTION is missing\n\
                       restore that file, or start this node empty in a new directory";
            return (Verdict::Critical, why.to_owned());
        }
        Err(_) if is_used(dir) => {
            let why = "the directory holds unencrypted files: replace this node\n\
                       a plain directory starts only with storage.allow_unencrypted";
            let verdict = if allows_unencrypted { Verdict::Warning } else { Verdict::Critical };
            return (verdict, why.to_owned());
        }
        Err(_) => return (Verdict::Ok, "valid for a new directory".to_owned()),
    };
    if file.len() != 84
        || !file.ends_with(&crc32fast::hash(&file[..80]).to_le_bytes())
        || !file.starts_with(b"coracenc\x01\0\0\0")
    {
        return (
            Verdict::Critical,
            format!("{} is damaged, or of a newer release", path.display()),
        );
    }
    let id = hex(&file[12..20]);
    let (verdict, rest) = match ids {
        [] => (
            Verdict::Unknown,
            "but storage.keys is empty here\n\
             the service must set it; this check cannot see a systemd credential",
        ),
        _ if ids.contains(&id) => (Verdict::Ok, "which storage.keys has"),
        _ => (Verdict::Critical, "which storage.keys lacks: add its file"),
    };
    (verdict, format!("the directory needs the key {id}, {rest}"))
}

fn is_used(dir: &Path) -> bool {
    let mut entries = dir.read_dir().into_iter().flatten().flatten();
    entries.any(|entry| LEFTOVERS.iter().all(|name| entry.file_name() != *name))
}

/// Returns whether the text files of a member are noise.
fn looks_encrypted(dir: &Path) -> bool {
    let is_noise = |bytes: Vec<u8>| !bytes.starts_with(b"# ") && str::from_utf8(&bytes).is_err();
    ["IDENTITY", "VERSION"].iter().all(|name| read(&dir.join(name)).is_ok_and(is_noise))
}

fn read_id(path: &Path) -> Result<String, Finding> {
    let finding = |verdict: Verdict, why: &str| {
        (verdict, format!("{} (storage.keys): {why}", path.display()))
    };
    let secret = read_storage_key(path).map_err(|error| match error.kind() {
        _ if path.starts_with("/run/credentials") => {
            finding(Verdict::Unknown, "this check cannot see a systemd credential")
        }
        ErrorKind::PermissionDenied => {
            finding(Verdict::Unknown, "not readable; repeat this as the node's user")
        }
        _ => finding(Verdict::Critical, &error.to_string()),
    })?;
    // This crate must not depend on storage. The test compares the result with its golden files.
    let mut id = [0; 32];
    Salt::new(HKDF_SHA256, &[])
        .extract(&secret)
        .expand(&[b"coracle storage key id"], HKDF_SHA256)
        .and_then(|output| output.fill(&mut id))
        .expect("HKDF-SHA256 can produce 32 bytes");
    Ok(hex(&id[..8]))
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_the_directory_is_ok() {
        let golden =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../storage/tests/it/encrypted_v1");
        let verdict = |keys: &[PathBuf]| check_keys(&golden, keys, false).unwrap().verdict;
        let dir = tempfile::tempdir().unwrap();
        let keys = [dir.path().join("key")];
        let new = dir.path().join("data");
        assert!(check_keys(&new, &[], false).is_none());
        assert_eq!(verdict(&[]), Verdict::Unknown);
        assert_eq!(verdict(&keys), Verdict::Critical);
        for malformed in [String::new(), "xy".repeat(32), "ab".repeat(16)] {
            std::fs::write(&keys[0], malformed).unwrap();
            assert_eq!(check_keys(&new, &keys, false).unwrap().verdict, Verdict::Critical);
        }
        std::fs::write(&keys[0], "ab".repeat(32)).unwrap();
        assert_eq!(verdict(&keys), Verdict::Critical);
        std::fs::write(&keys[0], (0..32).collect::<Vec<u8>>()).unwrap();
        assert_eq!(verdict(&keys), Verdict::Ok);
        let id = hex(&read(&golden.join("ENCRYPTION")).unwrap()[12..20]);
        let evidence = check_keys(&new, &keys, false).unwrap().evidence;
        assert!(evidence.ends_with(&format!("key has the id {id}")), "{evidence}");
        let missing = dir.path().join("missing");
        assert_eq!(verdict(&[keys[0].clone(), missing.clone()]), Verdict::Warning);
        assert_eq!(verdict(&[missing, keys[0].clone()]), Verdict::Critical);
        std::fs::create_dir_all(new.join("lost+found")).unwrap();
        assert_eq!(check_keys(&new, &keys, false).unwrap().verdict, Verdict::Ok);
        std::fs::write(new.join("JOIN"), "").unwrap();
        assert_eq!(check_keys(&new, &keys, false).unwrap().verdict, Verdict::Critical);
        assert_eq!(check_keys(&new, &keys, true).unwrap().verdict, Verdict::Warning);
    }
}
