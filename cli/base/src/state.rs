//! Loads and atomically saves the state files that commands keep between runs, such as import
//! progress and session marks. Also identifies the keyspace that a state file belongs to.

use std::fs;
use std::path::Path;

use coracle_client::Client;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::failure::Failure;
use crate::files::{self, part_of, resolved};

/// Reads the state. Returns `None` if the file does not exist.
pub fn load<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Failure::io("read", path, &error)),
    };
    serde_json::from_slice(&text).map(Some).map_err(|error| {
        Failure::failed(format!("{} is not a state file of this command: {error}", path.display()))
            .next("use another file, or remove it to start over")
    })
}

/// Replaces the state atomically. A crash leaves either the old or the new state.
pub fn save<T: Serialize>(path: &Path, state: &T) -> Result<(), Failure> {
    update(path, || Ok(state))
}

/// Like [`save`], for a state that depends on the file. No other command changes that meanwhile.
pub fn update<T: Serialize>(
    path: &Path,
    state: impl FnOnce() -> Result<T, Failure>,
) -> Result<(), Failure> {
    files::update(path, || {
        serde_json::to_vec_pretty(&state()?)
            .map_err(|error| Failure::failed(format!("cannot write {}: {error}", path.display())))
    })
}

/// Rejects a state file whose saving would replace another file of the command, or the reverse.
/// `what` names that file in the error.
pub fn check_distinct(path: &Path, other: &Path, what: &str) -> Result<(), Failure> {
    let (path, other) = (resolved(path), resolved(other));
    if path != other && part_of(&path) != other && path != part_of(&other) {
        return Ok(());
    }
    let failure = Failure::usage(format!("--resume must differ from {what}, by more than .part"));
    Err(failure.next("progress needs its own file, such as --resume progress.state"))
}

/// Returns an id that distinguishes a keyspace from others with the same name, in another cluster
/// or before it was recreated. Empty if the keyspace does not exist.
pub async fn origin(client: &Client, keyspace: &str) -> Result<String, Failure> {
    let map = client.admin().map().await;
    let map = map.map_err(|error| Failure::call("read the shard map", &error))?;
    let info = map.keyspaces.iter().find(|info| info.name == keyspace);
    Ok(info.map(|info| format!("{}/{}", map.cluster_id, info.id)).unwrap_or_default())
}

/// Rejects a state file of another keyspace. The empty [`origin`] of a missing keyspace passes.
pub fn check_origin(path: &Path, saved: &str, current: &str) -> Result<(), Failure> {
    if saved.is_empty() || current.is_empty() || saved == current {
        return Ok(());
    }
    let what = format!(
        "{} belongs to another cluster, or to a keyspace that has been deleted",
        path.display()
    );
    Err(Failure::usage(what).next("use another state file, or remove it to start over"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_another_cluster_is_refused() {
        let check = |saved, current| check_origin(Path::new("state"), saved, current);
        assert!(
            check("a/1", "a/1").is_ok() && check("", "a/1").is_ok() && check("a/1", "").is_ok()
        );
        for other in ["b/1", "a/2"] {
            let failure = check("a/1", other).unwrap_err();
            assert!(failure.what.contains("another cluster"), "{failure:?}");
        }
    }

    #[test]
    fn state_round_trips_and_garbage_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert_eq!(load::<Vec<u64>>(&path).unwrap(), None);
        save(&path, &vec![1_u64]).unwrap();
        save(&path, &vec![2_u64]).unwrap();
        assert_eq!(load(&path).unwrap(), Some(vec![2_u64]));
        fs::write(&path, "[").unwrap();
        assert!(load::<Vec<u64>>(&path).unwrap_err().what.contains("state"));
    }
}
