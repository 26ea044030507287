//! Lists the files of `web`, so that `assets.rs` embeds each without naming it.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The kinds of files that a browser loads. Types and the tools' settings are left out.
const EXTENSIONS: &[&str] = &["html", "css", "js", "mjs", "svg", "png"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=web");
    let folder = |name| env::var_os(name).map(PathBuf::from).ok_or(io::ErrorKind::NotFound);
    let mut entries = Vec::new();
    list(&folder("CARGO_MANIFEST_DIR")?.join("web"), "", &mut entries)?;
    entries.sort();
    fs::write(folder("OUT_DIR")?.join("files.rs"), format!("&[{}]", entries.join(",\n")))
}

fn list(folder: &Path, prefix: &str, entries: &mut Vec<String>) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let (path, name) = (entry.path(), format!("{prefix}/{}", entry.file_name().display()));
        if path.is_dir() && !name.ends_with("/node_modules") {
            list(&path, &name, entries)?;
        } else if name.rsplit_once('.').is_some_and(|(_, it)| EXTENSIONS.contains(&it)) {
            let file = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/web\", {name:?})");
            entries.push(format!("({name:?}, include_bytes!({file}))"));
        }
    }
    Ok(())
}
