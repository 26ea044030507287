//! Serves the page's files from the binary, or for its developers from a folder.

use std::path::Path;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;

use crate::reply::response;

/// The files of `web` by path, as `build.rs` lists them.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Names a folder to serve instead, so that a change of the page needs no build.
const FOLDER_VARIABLE: &str = "CORACLE_CONSOLE_WEB";

/// Returns the file at a request's path.
pub(crate) async fn get(path: &str) -> Option<Response> {
    let path = if path == "/" { "/index.html" } else { path };
    let content_type = content_type(path)?;
    let body = match std::env::var_os(FOLDER_VARIABLE).filter(|folder| !folder.is_empty()) {
        Some(folder) => {
            let file = Path::new(&folder).join(relative(path)?);
            Body::from(tokio::fs::read(file).await.ok()?)
        }
        None => Body::from(FILES.iter().find(|(name, _)| *name == path)?.1),
    };
    Some(response(StatusCode::OK, content_type, body))
}

/// Returns the path without its first slash, unless it could leave the folder.
fn relative(path: &str) -> Option<&str> {
    let is_name = |part: &str| !part.is_empty() && !part.starts_with('.');
    path.strip_prefix('/').filter(|rest| rest.split('/').all(is_name))
}

fn content_type(path: &str) -> Option<&'static str> {
    Some(match path.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leaves_the_folder() {
        assert_eq!(relative("/vendor/a.min.js"), Some("vendor/a.min.js"));
        for path in ["/../a.js", "/b/../../a.js", "//b/a.js", "a.js"] {
            assert_eq!(relative(path), None, "{path}");
        }
    }
}
