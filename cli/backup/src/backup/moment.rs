//! Words what the commands say about a moment of a backup. Refuses one that the backup does not
//! hold, and names the nearest ones that it does.

use coracle_backup::Error;
use coracle_backup::erasures::version_ms;
use coracle_backup::location::Location;
use coracle_backup::manifest::Manifest;
use coracle_backup::moment::{Moment, MomentWarning, Shortfall};
use coracle_cli_base::args::SourceArgs;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::output::{Output, timestamp};
use coracle_cli_base::quote::printable;
use coracle_cli_base::source::failure;
use coracle_proto::utc::rfc3339;

/// Formats a version as an argument, with its time.
pub(crate) fn at_words(version: u64) -> String {
    format!("--at {version} ({})", rfc3339(version_ms(version)))
}

/// Names a moment in a sentence.
pub(crate) fn describe(moment: &Moment) -> String {
    let Manifest { version, taken_at_ms, .. } = moment.base.manifest();
    let base = format!("base {version} of {}", timestamp(*taken_at_ms));
    match moment.is_base() {
        true => base,
        false => format!("{base} and its deltas up to {}", at_words(moment.version())),
    }
}

/// Refuses a moment that falls short of what `args` ask for, and prints its [`warnings`].
pub(crate) fn check(moment: &Moment, args: &SourceArgs, output: &Output) -> Result<(), Failure> {
    let end = moment.version();
    match moment.shortfall(args.wanted()) {
        None => {}
        Some(Shortfall::Hole(error)) => return Err(refusal(moment, error, end)),
        Some(Shortfall::Ended { wanted, may_grow }) => {
            let (time, last) = (rfc3339(version_ms(wanted)), rfc3339(version_ms(end)));
            let what = format!("the backup does not hold {time}: its deltas end at {last}");
            let next = match may_grow {
                true => format!("wait for the next delta, or use --at latest: {end} for now"),
                false => nearest(moment, end),
            };
            return Err(Failure::new(Exit::Precondition, what).next(next));
        }
    }
    for warning in warnings(moment, args) {
        output.note(&printable(&format!("warning: {warning}")));
    }
    Ok(())
}

/// Names each newer state that the backup holds and `args` could mean, with the flags for it.
pub(crate) fn warnings(moment: &Moment, args: &SourceArgs) -> Vec<String> {
    let time = |version: u64| timestamp(version_ms(version));
    let end = time(moment.version());
    let line = |warning: MomentWarning<'_>| match warning {
        MomentWarning::DeltasLeftOut(newest) => format!(
            "--base alone leaves out the deltas, which reach {}; add --at latest for them",
            time(newest)
        ),
        MomentWarning::Gap(gap) => format!("{gap}, so this is the state of {end}"),
        MomentWarning::LaterBase(base) => format!(
            "this is the state of {end}, but the backup has a base of {}; leave out --base for it",
            time(base)
        ),
        MomentWarning::LostNodesLeftOut(newest) => format!(
            "lost nodes ran again after the recovery, and what they wrote then is left out; their \
             last state is --base {} {}",
            moment.chain.after,
            at_words(newest)
        ),
    };
    moment.warnings(args.wanted()).into_iter().map(line).collect()
}

/// Builds the error for deltas that can be read only up to `reached`.
pub(crate) fn refusal(moment: &Moment, error: &Error, reached: u64) -> Failure {
    let nearest = nearest(moment, reached);
    match error {
        Error::Invalid(why) => {
            let what = printable(&format!("cannot restore that moment: {why}"));
            Failure::new(Exit::Precondition, what).next(nearest)
        }
        Error::Missing { .. } | Error::Damaged { .. } => {
            failure("read the deltas", error).next(format!(
                "put back a good copy of the object, unless --keep has pruned it; otherwise \
                 {nearest}"
            ))
        }
        _ => failure("read the deltas", error),
    }
}

fn nearest(moment: &Moment, before: u64) -> String {
    let next_base = moment.base_after(before);
    let before = at_words(before);
    match next_base.map(at_words) {
        Some(after) => format!("the nearest moments that it holds are {before} and {after}"),
        None => format!("the nearest moment that it holds is {before}"),
    }
}

/// Refuses a keyspace that was deleted before the moment, and names its last one.
pub(crate) async fn check_not_deleted(
    moment: &Moment,
    backup: &Location,
    name: &str,
) -> Result<(), Failure> {
    let Some(last) = moment.last_of_deleted(backup, name).await else { return Ok(()) };
    let what = printable(&format!("keyspace {name} was deleted before that moment or with it"));
    let next = format!("its last moment in the backup is {}", at_words(last));
    Err(Failure::new(Exit::Precondition, what).next(next))
}
