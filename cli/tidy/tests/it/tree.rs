//! Reads the files and crate names of the checkout.

use std::fs;
use std::path::{Path, PathBuf};

/// Directories to skip: version control, and build and demo output. The tests walk the tree instead
/// of asking git, so that they also work in an unpacked archive or another user's checkout.
const SKIPPED: &[&str] = &[
    ".git",
    ".mypy_cache",
    ".pytest_cache",
    ".ruff_cache",
    ".venv",
    "__pycache__",
    "demo-data",
    "dist",
    "node_modules",
    "target",
];

/// Prefixes of the directories that the fault harness and the benchmarks leave in a checkout.
const SKIPPED_PREFIXES: &[&str] = &["coracle-bench-", "coracle-run-"];

/// One file. Fixtures use [`File::new`].
pub(super) struct File {
    /// Path relative to the checkout root, separated by `/`.
    pub(super) path: String,
    /// Size on disk.
    pub(super) bytes: u64,
    /// Empty when the file is not UTF-8.
    pub(super) text: String,
}

impl File {
    pub(super) fn new(path: &str, text: &str) -> File {
        File { path: path.to_owned(), bytes: text.len() as u64, text: text.to_owned() }
    }

    pub(super) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns whether the file is generated, and so exempt from style rules.
    pub(super) fn is_generated(&self) -> bool {
        self.path.contains("/src/generated/")
    }
}

/// Returns the root of the checkout.
pub(super) fn root() -> PathBuf {
    // `./x` builds in a folder of links, which a walk would not follow.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.canonicalize().expect("the crate is two folders below the root")
}

/// Returns every file in the checkout, sorted by path.
pub(super) fn files() -> Vec<File> {
    let root = root();
    let mut found = Vec::new();
    let mut folders = vec![root.clone()];
    while let Some(folder) = folders.pop() {
        let entries =
            fs::read_dir(&folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
        for entry in entries {
            let entry = entry.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let kind =
                entry.file_type().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let is_skipped = SKIPPED.contains(&name.as_str())
                || SKIPPED_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            if kind.is_dir() && !is_skipped {
                folders.push(path);
            } else if kind.is_file() {
                found.extend(read(&root, &path));
            }
        }
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// Reads a file. Returns `None` if an editor or a build removed it after the directory was listed.
fn read(root: &Path, path: &Path) -> Option<File> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return None,
        Err(error) => panic!("{}: {error}", path.display()),
    };
    let relative = path.strip_prefix(root).expect("the walk started at the root");
    Some(File {
        path: relative.to_string_lossy().into_owned(),
        bytes: bytes.len() as u64,
        text: String::from_utf8(bytes).unwrap_or_default(),
    })
}

/// Finds a file by path.
pub(super) fn find<'a>(files: &'a [File], path: &str) -> Option<&'a File> {
    files.iter().find(|file| file.path == path)
}

/// Returns the directories that contain a crate's manifest, except for separate workspaces.
pub(super) fn crates(files: &[File]) -> Vec<&str> {
    let members = files.iter().filter(|file| !file.text.contains("\n[workspace]\n"));
    members.filter_map(|file| file.path.strip_suffix("/Cargo.toml")).collect()
}

/// Returns whether a character can be part of an identifier.
pub(super) fn is_name(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}
