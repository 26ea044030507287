//! Keeps the node's copy of the policy in the file `ACCESS`: an encoded `coracle.v1.Policy` between
//! a header line and the big-endian CRC32 of both.

use std::path::Path;

use coracle_proto::v1;
use coracle_storage_env::fs::{Fs, read_file, write_file_atomic};
use prost::Message;

pub(super) const NAME: &str = "ACCESS";
const HEADER: &[u8] = b"coracle access policy, format 1\n";

/// Reads the policy; `None` if the node has never stored one.
pub(super) fn read(fs: &dyn Fs, path: &Path) -> Result<Option<v1::Policy>, String> {
    if !fs.try_exists(path).map_err(|error| error.to_string())? {
        return Ok(None);
    }
    let bytes = read_file(fs, path).map_err(|error| error.to_string())?;
    let checked = bytes.split_last_chunk::<4>();
    let checked = checked.filter(|(body, crc)| crc32fast::hash(body).to_be_bytes() == **crc);
    let (body, _) = checked.ok_or("its checksum does not match")?;
    let encoded = body.strip_prefix(HEADER).ok_or("its format is unknown")?;
    v1::Policy::decode(encoded).map(Some).map_err(|error| error.to_string())
}

/// Replaces the policy. Durable when it returns.
pub(super) fn write(fs: &dyn Fs, path: &Path, policy: &v1::Policy) -> std::io::Result<()> {
    let mut bytes = [HEADER, &policy.encode_to_vec()].concat();
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    write_file_atomic(fs, path, &bytes)
}

#[cfg(test)]
mod tests {
    use coracle_storage_env::fs::faulty::FaultyFs;

    use super::*;

    #[test]
    fn damage_never_reads_as_another_policy() {
        let (fs, path) = (FaultyFs::new(1), Path::new("/data/ACCESS"));
        fs.create_dir_all(Path::new("/data")).unwrap();
        assert_eq!(read(&fs, path), Ok(None));
        let policy = v1::Policy { revision: 3, mode: 3, ..Default::default() };
        write(&fs, path, &policy).unwrap();
        assert_eq!(read(&fs, path), Ok(Some(policy)));
        let whole = read_file(&fs, path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped[..], &whole[..at]] {
                write_file_atomic(&fs, path, damaged).unwrap();
                assert!(read(&fs, path).is_err(), "at {at}");
            }
        }
    }
}
