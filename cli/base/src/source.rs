//! Opens the backup that a command's flags name: reads its keys, and selects a base. Words the
//! warnings about that base, and turns the errors of buckets into command errors.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_backup::base::Base;
use coracle_backup::catalog::{self, BaseName};
use coracle_backup::erasures::{Erasures, version_ms};
use coracle_backup::location::{BaseWarning, Location};
use coracle_backup::{Bucket, BucketUrl, Error, Key, Keys, layout};

use crate::args::{At, LocationArgs, SourceArgs};
use crate::context::read_file;
use crate::failure::{Exit, Failure};
use crate::output::{Output, timestamp};
use crate::quote::{printable, shell_word};

/// How long a command repeats a call to the bucket, unless it has a limit of its own. Beyond: it
/// fails.
pub const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Comma-separated key files, used without `--key-file`. The nodes' setting `backup.keys` has
/// another variable, with double underscores.
const KEYS_VARIABLE: &str = "CORACLE_BACKUP_KEYS";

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
    let location = locate(&args.location).await?;
    let name = choose(&location, args, output)?;
    let base = accept(&location, &name, location.base(&name).await, args)?;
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

/// Reads the keys and lists the bases. Fails if there is no base.
pub async fn locate(args: &LocationArgs) -> Result<Location, Failure> {
    locate_within(args, OUTAGE_MAX).await
}

/// Like [`locate`], with a bucket whose calls outlast an outage of `outage_max`.
pub async fn locate_within(args: &LocationArgs, outage_max: Duration) -> Result<Location, Failure> {
    list(&parse_url(&args.url)?, keys(args)?, outage_max).await
}

/// Lists the bases at a URL. Fails if there is none.
pub async fn list(url: &BucketUrl, keys: Keys, outage_max: Duration) -> Result<Location, Failure> {
    let failed = |error: Error| failure("list the backup", &error);
    let bucket = crate::world::open_bucket(url, outage_max).map_err(failed)?;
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

/// Selects a complete base, and prints its [`warnings`].
pub fn choose(
    location: &Location,
    args: &SourceArgs,
    output: &Output,
) -> Result<BaseName, Failure> {
    if let (Some(base), Some(version)) = (args.base, args.wanted().version())
        && version < base
    {
        return Err(Failure::usage(format!("--at names a moment before base {base}"))
            .next("leave out --base, or name an earlier one"));
    }
    let chosen = location.choose(args.wanted()).map_err(|error| {
        let url = location.bucket.url();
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
        output.note(&incomplete_warning(location, skipped));
    }
    for warning in warnings(location, &chosen.base, args) {
        output.note(&printable(&format!("warning: {warning}")));
    }
    Ok(chosen.base)
}

/// Says why a selected base may not lead to the state that the user means.
pub fn warnings(location: &Location, base: &BaseName, args: &SourceArgs) -> Vec<String> {
    let line = |warning: BaseWarning<'_>| match warning {
        BaseWarning::FirstOfCluster(previous) => format!(
            "this is the first base of cluster {}; the last state of cluster {} is --base {} --at \
             latest",
            base.cluster_id, previous.cluster_id, previous.version
        ),
        BaseWarning::FirstAfterRecovery(previous) => format!(
            "this is the first base after a recovery, and lacks any writes that it lost; the last \
             state before it is --base {previous} --at latest"
        ),
        BaseWarning::SkippedStale(newest) => format!(
            "skipping a newer base from nodes that a standby or a recovery had replaced by then; \
             their last state is --base {newest} --at latest"
        ),
        BaseWarning::Stale => format!(
            "base {} is from nodes that a standby or a recovery had replaced by then",
            base.version
        ),
        BaseWarning::TakenOver(cluster_id) => format!(
            "cluster {cluster_id} has taken over from the cluster that wrote this base, and its \
             own backup has the later writes. After a failover, this backup may end with writes \
             that were lost; to leave them out, pass --at with the version that coracle standby \
             status shows there"
        ),
        BaseWarning::EndsBeforeRecovery(version) => format!(
            "this base and its deltas end before the recovery of {}. The writes since are only in \
             a later base; if coracle backup ls shows none, see coracle backup status",
            timestamp(version_ms(version))
        ),
        BaseWarning::UnreadableMarker(error) => {
            format!("a standby or a recovery may have followed this base: {error}")
        }
    };
    location.warnings(base, args.wanted()).into_iter().map(line).collect()
}

/// Formats the warning for a base without a manifest.
pub fn incomplete_warning(location: &Location, name: &BaseName) -> String {
    printable(&format!(
        "warning: skipping the base of {}, which is running, failed or damaged: {} is missing",
        timestamp(name.time_ms()),
        location.bucket.url().object(&layout::manifest(&name.folder))
    ))
}

/// Takes the result of opening the base that `args` have selected. Fails with the way past
/// damage, or if the base may be stale.
pub fn accept(
    location: &Location,
    name: &BaseName,
    opened: Result<Base, Error>,
    args: &SourceArgs,
) -> Result<Base, Failure> {
    let failed =
        |error| past_damage(location, failure("open the base", &error), name.version, args);
    let base = opened.map_err(failed)?;
    check_current(location, &base, args).map(|()| base)
}

/// Refuses the state at `reached`, from the base `chosen`, if `args` mean a later base that has lost
/// its manifest. One that runs or has failed does not count.
pub async fn check_none_lost(
    location: &Location,
    (chosen, reached): (&BaseName, u64),
    args: &SourceArgs,
) -> Result<(), Failure> {
    let wanted = args.wanted().version().unwrap_or(u64::MAX);
    let is_meant = |it: &&BaseName| {
        args.base.is_none()
            && !it.complete
            && (reached < it.version && it.version <= wanted)
            && !location.is_stale(it)
    };
    for name in location.bases.iter().rev().filter(is_meant) {
        let is_lost = catalog::has_lost_manifest(&*location.bucket, name).await;
        if is_lost.map_err(|error| failure("list the backup", &error))? {
            let what = format!(
                "the base of {} was complete, but {} is missing",
                timestamp(name.time_ms()),
                location.bucket.url().object(&layout::manifest(&name.folder))
            );
            return Err(Failure::new(Exit::Unhealthy, printable(&what)).next(format!(
                "put back a good copy of the object, or accept the state of {} with --base {} --at \
                 latest",
                timestamp(version_ms(reached)),
                chosen.version
            )));
        }
    }
    Ok(())
}

/// Refuses a base that was selected by its time and has a [rival](Location::rival).
fn check_current(location: &Location, base: &Base, args: &SourceArgs) -> Result<(), Failure> {
    let Some(rival) = location.rival(base).filter(|_| args.base.is_none()) else { return Ok(()) };
    let manifest = base.manifest();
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
pub fn older_flags(location: &Location, base: u64, args: &SourceArgs) -> Option<String> {
    let at = match args.at {
        None => args.base,
        Some(at) => at.version(),
    };
    let at = at.map_or_else(|| "latest".to_owned(), |version| version.to_string());
    Some(format!("--base {} --at {at}", location.before(base)?.version))
}

/// Adds the way past it to a failure that is damage in the base with this version.
pub fn past_damage(location: &Location, failure: Failure, base: u64, args: &SourceArgs) -> Failure {
    match older_flags(location, base, args).filter(|_| failure.exit == Exit::Unhealthy) {
        Some(flags) => failure.next(format!(
            "nothing was changed: put back a good copy of the object, or use the base before \
             it and the deltas since with {flags}"
        )),
        None => failure,
    }
}

/// Fails if the erasures of a newer base are unknown only because its key is missing.
pub fn check_keys(erasures: &Erasures, args: &SourceArgs) -> Result<(), Failure> {
    let Some(error) = erasures.missing_key().filter(|_| !args.ignore_lost_keys) else {
        return Ok(());
    };
    Err(failure("read the erasures of a newer base", error).next(
        "pass its key with --key-file FILE, and --allow-unencrypted if the selected base has \
         none; if the key is lost, --ignore-lost-keys goes on, and erased keys may return",
    ))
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
