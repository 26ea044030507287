//! Opens a backup in a bucket without a cluster: reads its keys, lists its bases and selects one.
//! Also turns the errors of buckets into command errors.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName, Choice};
use coracle_backup::delta::{Chain, Series};
use coracle_backup::successor::Successor;
use coracle_backup::{Bucket, BucketUrl, Error, Key, Keys, layout};

use crate::args::{At, LocationArgs, SourceArgs};
use crate::context::read_file;
use crate::failure::{Exit, Failure};
use crate::output::{Output, timestamp};
use crate::quote::{printable, shell_word};

use super::erasures::version_ms;
use super::markers::Markers;

/// Comma-separated key files, used without `--key-file`. The nodes' setting `backup.keys` has
/// another variable, with double underscores.
const KEYS_VARIABLE: &str = "CORACLE_BACKUP_KEYS";

/// A backup in a bucket.
pub struct Location {
    /// The bucket, opened at the backup's URL.
    pub bucket: Arc<dyn Bucket>,
    /// The keys that the user gave.
    pub keys: Keys,
    /// All bases, oldest first, including incomplete ones.
    pub bases: Vec<BaseName>,
    /// Which series are superseded.
    pub markers: Markers,
    /// Where the deltas of each series without a marker end, if several clusters have bases.
    ends: BTreeMap<String, u64>,
}

/// A backup in a bucket, and its selected base.
pub struct Source {
    /// The bucket, opened at the backup's URL.
    pub bucket: Arc<dyn Bucket>,
    /// The keys that the user gave.
    pub keys: Keys,
    /// All bases, oldest first, including incomplete ones.
    pub bases: Vec<BaseName>,
    /// The selected one of `bases`.
    pub name: BaseName,
    /// Its contents.
    pub base: Base,
}

/// Opens the base that the arguments select. Warns of each newer one that has no manifest.
pub async fn open(args: &SourceArgs, output: &Output) -> Result<Source, Failure> {
    let location = Location::open(&args.location).await?;
    let name = location.choose(args, output)?;
    let base = location.accept(&name, location.base(&name).await, args)?;
    let Location { bucket, keys, bases, .. } = location;
    Ok(Source { bucket, keys, bases, name, base })
}

/// Parses a URL from the command line. A relative folder becomes absolute.
pub fn parse_url(text: &str) -> Result<BucketUrl, Failure> {
    BucketUrl::parse_or_relative(text).map_err(|error| failure("use the URL", &error))
}

/// Reads the keys that the arguments or the environment name.
pub fn keys(args: &LocationArgs) -> Result<Keys, Failure> {
    let keys = read_keys(&key_files(args, std::env::var_os(KEYS_VARIABLE)))?;
    Ok(if args.allow_unencrypted { keys.allowing_unencrypted() } else { keys })
}

/// Creates the error for a failed access to a backup. `what` completes "cannot …".
pub fn failure(what: impl std::fmt::Display, error: &Error) -> Failure {
    let text = printable(&format!("cannot {what}: {error}"));
    match error {
        Error::Missing { .. } | Error::Damaged { .. } => Failure::new(Exit::Unhealthy, text).next(
            "coracle backup verify URL --all shows which bases are intact; start from one with \
             --base VERSION --at latest",
        ),
        Error::NoKey { .. } => Failure::new(Exit::Denied, text).next(format!(
            "pass a copy of the nodes' backup.keys with --key-file FILE, or in {KEYS_VARIABLE}; \
             if you gave a key, it is another one"
        )),
        Error::Denied { .. } => Failure::new(Exit::Denied, text)
            .next("check the folder's permissions, or the bucket's credentials in the environment"),
        Error::Unavailable { .. } => Failure::new(Exit::Unreachable, text)
            .next("check that this machine reaches the bucket, then rerun the command"),
        Error::Invalid(_) => Failure::usage(text),
    }
}

/// Formats a backup's URL and key files as arguments of a suggested command.
pub fn words(url: &BucketUrl, key_files: &[PathBuf]) -> String {
    let flag = |file: &PathBuf| format!(" --key-file {}", shell_word(&file.to_string_lossy()));
    shell_word(&url.to_string()) + &key_files.iter().map(flag).collect::<String>()
}

impl Location {
    /// Reads the keys and lists the bases. Fails if there is no base.
    pub async fn open(args: &LocationArgs) -> Result<Location, Failure> {
        Location::list(&parse_url(&args.url)?, keys(args)?).await
    }

    /// Lists the bases at a URL. Fails if there is none.
    pub async fn list(url: &BucketUrl, keys: Keys) -> Result<Location, Failure> {
        let failed = |error: Error| failure("list the backup", &error);
        let bucket = crate::world::open_bucket(url).map_err(failed)?;
        let location = Location::read(bucket, keys).await.map_err(failed)?;
        if location.bases.is_empty() {
            let failure = Failure::failed(printable(&format!("there is no backup at {url}")));
            return Err(failure.next(
                "give the URL of --to followed by the backup's name, as coracle backup status \
                 shows it",
            ));
        }
        Ok(location)
    }

    /// Lists the bases in a bucket, and reads the markers of their series.
    pub async fn read(bucket: Arc<dyn Bucket>, keys: Keys) -> Result<Location, Error> {
        let bases = catalog::list(&*bucket).await?;
        let markers = Markers::read(&*bucket, &keys, &bases).await?;
        let mut ends = BTreeMap::new();
        if bases.iter().any(|base| base.cluster_id != bases[0].cluster_id) {
            let all: BTreeSet<&String> = bases.iter().map(|base| &base.series).collect();
            for folder in all.into_iter().filter(|it| markers.of(it).is_none()) {
                match Series::new(bucket.clone(), folder, keys.clone()).newest().await {
                    Ok(newest) => ends.extend(newest.map(|it| (folder.clone(), it.to))),
                    Err(error @ Error::Unavailable { .. }) => return Err(error),
                    Err(_) => {}
                }
            }
        }
        Ok(Location { bucket, keys, bases, markers, ends })
    }

    /// Returns whether a base was written by nodes that had been replaced by then. Only `--base`
    /// selects such a one.
    pub fn is_stale(&self, base: &BaseName) -> bool {
        self.markers.is_stale(base, &self.bases)
    }

    /// Lists the complete bases that are not stale, oldest first.
    pub fn usable(&self) -> impl DoubleEndedIterator<Item = &BaseName> {
        self.bases.iter().filter(|base| base.complete && !self.is_stale(base))
    }

    /// Returns the last usable base below a version.
    pub fn before(&self, version: u64) -> Option<&BaseName> {
        self.usable().rfind(|base| base.version < version)
    }

    /// Returns the longest chain that reaches the version `end`, from `after` or from a later base
    /// of the series. It has no links if there is none.
    pub async fn chain_to(&self, series: &Series, after: u64, end: u64) -> Result<Chain, Error> {
        let mut start = after;
        loop {
            let chain = series.chain(start.min(end), end).await?;
            if chain.end >= end {
                return Ok(chain);
            }
            let mut own =
                self.bases.iter().filter(|it| it.complete && it.series == series.folder());
            start = own.find(|it| it.version > chain.end).map_or(end, |it| it.version);
        }
    }

    /// Selects a complete base, and prints its [warnings](Location::warnings).
    pub fn choose(&self, args: &SourceArgs, output: &Output) -> Result<BaseName, Failure> {
        let mut bases = self.bases.clone();
        bases.retain(|base| args.base.is_some() || !self.is_stale(base));
        let choice = match (args.base, args.at.and_then(At::version)) {
            (Some(base), Some(version)) if version < base => {
                return Err(Failure::usage(format!("--at names a moment before base {base}"))
                    .next("leave out --base, or name an earlier one"));
            }
            (Some(version), _) => Choice::Version(version),
            (None, Some(version)) => {
                let ms = version_ms(version);
                let is_above = bases.iter().any(|it| it.time_ms() == ms && it.version > version);
                Choice::AtOrBefore(ms.saturating_sub(u64::from(is_above)))
            }
            (None, None) => Choice::Newest,
        };
        let chosen = catalog::choose(&bases, choice).map_err(|error| {
            let url = self.bucket.url();
            let what = format!("select a base of {url}");
            let failure = match error {
                Error::Missing { object } => {
                    failure(what, &Error::Missing { object: url.object(&object) })
                }
                other => Failure::failed(printable(&format!("cannot {what}: {other}"))),
            };
            failure.next(format!("coracle backup ls {}", words(url, &[])))
        })?;
        for skipped in &chosen.skipped {
            output.note(&self.incomplete_warning(skipped));
        }
        for warning in self.warnings(&chosen.base, args) {
            output.note(&printable(&format!("warning: {warning}")));
        }
        Ok(chosen.base)
    }

    /// Says why a selected base may not lead to the state that the user means.
    pub fn warnings(&self, base: &BaseName, args: &SourceArgs) -> Vec<String> {
        let mut warnings = Vec::new();
        let previous = self.before(base.version).filter(|_| args.base.is_none());
        if let Some(previous) = previous
            && previous.cluster_id != base.cluster_id
            && self.markers.standby_of(&previous.series).is_none()
        {
            warnings.push(format!(
                "this is the first base of cluster {}; the last state of cluster {} is --base {} \
                 --at latest",
                base.cluster_id, previous.cluster_id, previous.version
            ));
        }
        // A version names a moment on purpose, as when it brings back lost writes.
        let is_latest = args.at.and_then(At::version).is_none() && !args.is_base_alone();
        if let Some(previous) = previous.filter(|it| is_latest && it.series != base.series)
            && self
                .markers
                .recovery(&previous.series)
                .is_some_and(|it| it.kept_upto < it.lost_before)
        {
            warnings.push(format!(
                "this is the first base after a recovery, and lacks any writes that it lost; the \
                 last state before it is --base {} --at latest",
                previous.version
            ));
        }
        if let Some(newest) = self.bases.iter().rfind(|it| it.complete)
            && (is_latest && args.base.is_none() && newest.version > base.version)
        {
            warnings.push(format!(
                "skipping a newer base from nodes that a standby or a recovery had replaced by \
                 then; their last state is --base {} --at latest",
                newest.version
            ));
        }
        warnings.extend(match self.markers.of(&base.series) {
            _ if self.is_stale(base) => Some(format!(
                "base {} is from nodes that a standby or a recovery had replaced by then",
                base.version
            )),
            Some(Ok(Successor { cluster_id, recovery: None })) => Some(format!(
                "cluster {cluster_id} has taken over from the cluster that wrote this base, and \
                 its own backup has the later writes. After a failover, this backup may end with \
                 writes that were lost; to leave them out, pass --at with the version that \
                 coracle standby status shows there"
            )),
            Some(Ok(Successor { recovery: Some(recovery), .. })) if is_latest => Some(format!(
                "this base and its deltas end before the recovery of {}. The writes since are \
                 only in a later base; if coracle backup ls shows none, see coracle backup status",
                timestamp(version_ms(recovery.lost_before))
            )),
            Some(Err(error)) => {
                Some(format!("a standby or a recovery may have followed this base: {error}"))
            }
            Some(Ok(_)) | None => None,
        });
        warnings
    }

    /// Formats the warning for a base without a manifest.
    pub fn incomplete_warning(&self, name: &BaseName) -> String {
        printable(&format!(
            "warning: skipping the base of {}, which is running, failed or damaged: {} is missing",
            timestamp(name.time_ms()),
            self.bucket.url().object(&layout::manifest(&name.folder))
        ))
    }

    /// Reads the manifest of a base.
    pub async fn base(&self, name: &BaseName) -> Result<Base, Error> {
        Base::open(self.bucket.clone(), &name.folder, self.keys.clone()).await
    }

    /// Takes the result of opening the base that `args` have selected. Fails with the way past
    /// damage, or if the base may be stale.
    pub fn accept(
        &self,
        name: &BaseName,
        opened: Result<Base, Error>,
        args: &SourceArgs,
    ) -> Result<Base, Failure> {
        let failed = |error| self.past_damage(failure("open the base", &error), name.version, args);
        let base = opened.map_err(failed)?;
        self.check_current(&base, args).map(|()| base)
    }

    /// Refuses a base that was selected by its time if another cluster wrote bases while its own
    /// existed, unless it continues that one, or a standby has taken over from that one. A lost
    /// cluster that returns resumes its schedule, so the newest bases hold stale data. The cluster
    /// that was restored in its place is not taken instead: that may have been a drill. For the
    /// same reason, continuing a cluster does not count if that one's deltas pass the base.
    fn check_current(&self, base: &Base, args: &SourceArgs) -> Result<(), Failure> {
        let manifest = base.manifest();
        let own = self.bases.iter().filter(|name| name.cluster_id == manifest.cluster_id);
        let Some(first_series) = own.map(|name| &name.series).min() else { return Ok(()) };
        let has_gone_on = |name: &BaseName| {
            self.ends.get(&name.series).is_some_and(|end| *end > manifest.version)
        };
        // The names of series sort by time.
        let has_overlapped = |name: &BaseName| {
            name.cluster_id != manifest.continues
                && layout::series(name.time_ms(), "") > *first_series
        };
        let is_rival = |name: &&BaseName| {
            name.version < manifest.version
                && name.cluster_id != manifest.cluster_id
                && self.markers.standby_of(&name.series).is_none()
                && (has_gone_on(name) || has_overlapped(name))
        };
        let Some(rival) = self.usable().rfind(is_rival).filter(|_| args.base.is_none()) else {
            return Ok(());
        };
        let what = format!(
            "two clusters have written to this backup at the same time, so the newest base may be \
             stale: the last of cluster {} is {}, and the last of cluster {} is {}",
            manifest.cluster_id, manifest.version, rival.cluster_id, rival.version
        );
        Err(Failure::new(Exit::Precondition, printable(&what)).next(
            "select one with --base VERSION --at latest; stop the cluster that is out of use, and \
             delete its bases with coracle backup rm",
        ))
    }

    /// Formats the flags that reach what `args` ask for from the base before the one with this
    /// version, if there is such a base.
    pub fn older_flags(&self, base: u64, args: &SourceArgs) -> Option<String> {
        let at = match args.at {
            None => args.base,
            Some(at) => at.version(),
        };
        let at = at.map_or_else(|| "latest".to_owned(), |version| version.to_string());
        Some(format!("--base {} --at {at}", self.before(base)?.version))
    }

    /// Adds the way past it to a failure that is damage in the base with this version.
    pub fn past_damage(&self, failure: Failure, base: u64, args: &SourceArgs) -> Failure {
        match self.older_flags(base, args).filter(|_| failure.exit == Exit::Unhealthy) {
            Some(flags) => failure.next(format!(
                "nothing was changed: put back a good copy of the object, or use the base before \
                 it and the deltas since with {flags}"
            )),
            None => failure,
        }
    }
}

impl Source {
    /// Returns the backup's URL.
    pub fn url(&self) -> &BucketUrl {
        self.bucket.url()
    }

    /// Formats the arguments that select the same in a suggested command. It has `--base` only if
    /// `args` does, because that alone leaves out the deltas.
    pub fn words(&self, args: &SourceArgs) -> String {
        let allow = if args.location.allow_unencrypted { " --allow-unencrypted" } else { "" };
        let base = args.base.map(|version| format!(" --base {version}")).unwrap_or_default();
        let at = match args.at.map(At::version) {
            Some(Some(version)) => format!(" --at {version}"),
            Some(None) if args.base.is_some() => " --at latest".to_owned(),
            Some(None) | None => String::new(),
        };
        format!("{}{allow}{base}{at}", words(self.url(), &args.location.key_files))
    }
}

/// Returns the key files from the flags, or else from the variable's value.
fn key_files(args: &LocationArgs, variable: Option<OsString>) -> Vec<PathBuf> {
    if !args.key_files.is_empty() {
        return args.key_files.clone();
    }
    let list = variable.unwrap_or_default().to_string_lossy().into_owned();
    list.split(',').map(str::trim).filter(|file| !file.is_empty()).map(PathBuf::from).collect()
}

fn read_keys(files: &[PathBuf]) -> Result<Keys, Failure> {
    files.iter().map(|file| read_key(file)).collect::<Result<_, _>>().map(Keys::new)
}

fn read_key(file: &Path) -> Result<Key, Failure> {
    // A message about a missing file would repeat a key that was given in its place.
    let name = file.as_os_str().as_encoded_bytes();
    if !file.exists() && !name.contains(&b'.') && Key::parse(name).is_ok() {
        return Err(Failure::usage("a key file does not exist, and its name looks like a key")
            .next("put the key in a file, and pass the file's name"));
    }
    Key::parse(&read_file(file)?)
        .map_err(|error| failure(format!("use {}", file.display()), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_replace_the_variable() {
        let variable = || Some(OsString::from("new.key, old.key,"));
        let mut args = LocationArgs::default();
        assert_eq!(key_files(&args, variable()), ["new.key", "old.key"].map(PathBuf::from));
        assert!(key_files(&args, None).is_empty());
        args.key_files.push("a b.key".into());
        assert_eq!(key_files(&args, variable()), args.key_files);
        let url = parse_url("/mnt/b/main/").unwrap();
        assert_eq!(words(&url, &args.key_files), "/mnt/b/main --key-file 'a b.key'");
    }

    #[test]
    fn a_key_in_place_of_its_file_is_not_repeated() {
        let key = "0123456789abcdef".repeat(4);
        let failure = read_key(Path::new(&key)).err().unwrap();
        assert!(!format!("{failure:?}").contains(&key), "{failure:?}");
    }

    #[test]
    fn scripts_can_tell_damage_from_a_missing_key_and_an_outage() {
        let (object, text) = (|| "/b/o".to_owned(), || "why".to_owned());
        for (error, exit) in [
            (Error::Missing { object: object() }, Exit::Unhealthy),
            (Error::Damaged { object: object(), why: text() }, Exit::Unhealthy),
            (Error::NoKey { object: object(), key_id: text() }, Exit::Denied),
            (Error::Unavailable { object: object(), why: text() }, Exit::Unreachable),
        ] {
            let failure = failure("read", &error);
            assert_eq!(failure.exit, exit);
            assert!(failure.what.contains("/b/o") && failure.next.is_some(), "{failure:?}");
        }
    }
}
