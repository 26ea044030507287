//! Reads the files that `backup.keys` names.

use std::path::{Path, PathBuf};

use coracle_backup::{Key, Keys};
use coracle_storage_env::fs::{Fs, OpenMode, read_full_at};

/// Bytes read from a key file. A longer file is no key, and fails to parse.
const FILE_BYTES_MAX: usize = 4_096;

/// Reads all keys. The error names the first bad file. Blocks on disk I/O.
pub fn load_keys(fs: &dyn Fs, paths: &[PathBuf]) -> Result<Keys, String> {
    let load = |path: &PathBuf| {
        load_key(fs, path).map_err(|why| {
            let path = path.display();
            format!("cannot use {path} (backup.keys): {why}. Correct the file or the setting")
        })
    };
    paths.iter().map(load).collect::<Result<Vec<Key>, String>>().map(Keys::new)
}

fn load_key(fs: &dyn Fs, path: &Path) -> Result<Key, String> {
    let mut content = vec![0; FILE_BYTES_MAX];
    let file = fs.open(path, OpenMode::Read).map_err(|error| error.to_string())?;
    let len = read_full_at(&*file, &mut content, 0).map_err(|error| error.to_string())?;
    Key::parse(&content[..len]).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use coracle_storage_env::fs::faulty::FaultyFs;
    use coracle_storage_env::fs::write_file_atomic;

    use super::*;

    #[test]
    fn first_file_encrypts_and_a_bad_one_is_named_without_its_content() {
        let fs = FaultyFs::new(1);
        for (path, content) in [("/a", &[1; 32][..]), ("/b", &[2; 32][..]), ("/c", &b"secret"[..])]
        {
            write_file_atomic(&fs, Path::new(path), content).unwrap();
        }
        let load = |paths: [&str; 2]| load_keys(&fs, &paths.map(PathBuf::from));
        let second = Key::parse(&[2; 32]).unwrap();
        assert_eq!(load(["/b", "/a"]).unwrap().first_id(), Some(second.id()));
        for bad in ["/c", "/missing"] {
            let why = load(["/a", bad]).unwrap_err();
            assert!(why.contains(&format!("{bad} (backup.keys)")), "{why}");
            assert!(!why.contains("secret"), "{why}");
        }
    }
}
