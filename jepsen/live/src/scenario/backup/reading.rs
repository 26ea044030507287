//! Reads whole keyspaces from a base.

use std::collections::BTreeMap;

use coracle_backup::base::Base;
use coracle_backup::{BucketUrl, Buckets, Error, Keys, RealBuckets, catalog};

use crate::testbed::contents::{Contents, Stored, text};

/// Opens the complete bases of a backup, oldest first.
pub(super) async fn bases(
    url: &str,
    variables: Vec<(String, String)>,
    keys: &Keys,
) -> Result<Vec<Base>, String> {
    let open = async {
        let bucket = RealBuckets::with_variables(variables).open(&BucketUrl::parse(url)?)?;
        let mut bases = Vec::new();
        for name in catalog::list(&*bucket).await?.iter().filter(|name| name.complete) {
            bases.push(Base::open(bucket.clone(), &name.folder, keys.clone()).await?);
        }
        Ok::<_, Error>(bases)
    };
    open.await.map_err(|error| format!("open the backup: {error}"))
}

/// Reads all records of a base, by the names of their keyspaces. Fails if a key occurs twice.
pub(super) async fn records(base: &Base) -> Result<BTreeMap<String, Contents>, String> {
    let failed = |error: Error| format!("read the base: {error}");
    let (manifest, mut keyspaces) = (base.manifest(), BTreeMap::<String, Contents>::new());
    for arc in &manifest.arcs {
        for file in base.files(arc).await.map_err(failed)? {
            for record in base.read(&file).await.map_err(failed)? {
                let record = record.map_err(failed)?;
                let keyspace = manifest.keyspaces.iter().find(|it| it.id == record.keyspace);
                let name = &keyspace.ok_or("the base has a record of an unlisted keyspace")?.name;
                let (key, version) = (text(&record.key), record.version);
                let expires_at_ms = (record.expires_at_ms != 0).then_some(record.expires_at_ms);
                let stored = Stored { value: record.value, version, expires_at_ms };
                if keyspaces.entry(name.clone()).or_default().insert(key.clone(), stored).is_some()
                {
                    return Err(format!("the base holds {key} of {name} twice"));
                }
            }
        }
    }
    Ok(keyspaces)
}
