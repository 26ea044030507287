//! Builds a well-formed base with the names of a real one, but with other values and another key.

use coracle_backup::base::Base;
use coracle_backup::data::FileWriter;
use coracle_backup::manifest::{ArcEntry, FileList};
use coracle_backup::{Error, Keys, layout};

use super::damage::Objects;

/// Salts need not be random here: each name is sealed once with each key.
const SALT: [u8; 32] = [7; 32];

/// Returns all objects of a forged `base`, which `keys` encrypt. Each value keeps its size.
pub(super) async fn forge(base: &Base, keys: &Keys) -> Result<Objects, Error> {
    let (mut manifest, mut objects) = (base.manifest().clone(), Objects::new());
    for arc in &mut manifest.arcs {
        let mut list = FileList::default();
        for file in base.files(arc).await? {
            let mut writer = FileWriter::new(file.object.name.clone(), keys, SALT);
            for record in base.read(&file).await? {
                let it = record?;
                let value: Vec<u8> = it.value.iter().rev().copied().collect();
                writer.push(it.keyspace, &it.key, &value, it.version, it.expires_at_ms);
            }
            let (stored, entry) = writer.finish();
            objects.insert(file.object.name, stored);
            list.files.push(entry);
        }
        let (stored, reference) = list.seal(&arc.list.name, keys, SALT);
        objects.insert(arc.list.name.clone(), stored);
        *arc = ArcEntry::new(arc.shard, arc.start, arc.end, reference, &list);
    }
    let name = layout::manifest(base.folder());
    objects.insert(name.clone(), manifest.seal(&name, keys, SALT));
    Ok(objects)
}
