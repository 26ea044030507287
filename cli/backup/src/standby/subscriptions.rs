//! Refuses a switchover that would drop the waiting changes of a subscription. A base holds no
//! changes, so a standby can deliver only those after the last base that it has imported.

use coracle_cli_base::args::PromoteArgs;
use coracle_cli_base::failure::{Exit, Failure};
use coracle_cli_base::quote::printable;
use coracle_client::Client;
use coracle_client::subscription::SubscriptionInfo;
use coracle_proto::feed_keys::SUBSCRIPTIONS;

use super::decide::time_of;
use super::stop::{Stop, call};

/// How far the primary's subscriptions have come.
#[derive(Default)]
pub(super) struct Cursors(Vec<SubscriptionInfo>);

impl Cursors {
    /// Reads those of the subscriptions that can deliver after the switchover. A primary that has
    /// retired does not answer.
    pub(super) async fn read(primary: &Client, args: &PromoteArgs) -> Result<Cursors, Stop> {
        let (admin, is_kept) =
            (primary.admin(), |name: &str| args.without.iter().all(|it| it != name));
        let keyspaces = call("list the primary's keyspaces", || admin.keyspaces()).await?;
        if !is_kept(SUBSCRIPTIONS) || keyspaces.iter().all(|it| it.name != SUBSCRIPTIONS) {
            return Ok(Cursors::default());
        }
        let all =
            call("list the primary's subscriptions", || primary.subscription_states()).await?;
        let live = all.into_iter().filter(|it| !it.is_orphaned && is_kept(&it.info.keyspace));
        Ok(Cursors(live.map(|it| it.info).collect()))
    }

    /// Returns the names of the subscriptions that are before the version `base`. Fails unless the
    /// operator has accepted the gap of each.
    pub(super) fn check(&self, base: u64, args: &PromoteArgs) -> Result<Vec<String>, Failure> {
        let behind = self.0.iter().filter(|it| it.acknowledged.0 < base);
        let behind: Vec<String> = behind.map(|it| it.name.clone()).collect();
        if behind.iter().all(|name| args.accept_gap.contains(name)) {
            return Ok(behind);
        }
        let (names, time) = (behind.join(","), time_of(base));
        let what = format!(
            "the standby lacks the changes before {time}, which these subscriptions have not \
             passed: {names}"
        );
        Err(Failure::new(Exit::Precondition, printable(&what)).next(printable(&format!(
            "let their members catch up, as coracle subscription ls shows on the primary; or give \
             up those changes with --accept-gap {names}"
        ))))
    }
}
