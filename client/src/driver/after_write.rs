//! Serves a read that must include a marked write. A replica of the marked shard that has applied
//! the write mark's index serves it. In every other case it becomes a linearizable read on the
//! leader, which needs no mark.
//!
//! Splits and merges cannot hide the write. A replica serves only keys that it owns, and a shard
//! that gains keys gains their data in the same entry.

use coracle_proto::token::SessionToken;
use coracle_proto::v1;
use coracle_proto::v1::pipeline_response::Result as Answer;
use tokio::time::{Instant, timeout};

use super::{AttemptError, Call, RetryLoop};
use crate::mark::WriteMark;
use crate::retry::Failure;
use crate::route::Route;
use crate::session::Consistency;

impl Call {
    /// Makes a get include the marked write. `None` stands for a damaged mark.
    pub(crate) fn read_after(&mut self, mark: Option<WriteMark>) {
        (self.consistency, self.any_replica, self.after_write) = match (mark, self.consistency) {
            (None, _) => (Consistency::Linearizable, false, None),
            // A request cannot carry both a mark and a bound. A linearizable read meets both.
            (_, Consistency::Bounded(_)) => (Consistency::Linearizable, true, None),
            (_, Consistency::Session) => (Consistency::Session, true, mark),
            (_, Consistency::Linearizable | Consistency::Any) => (Consistency::Any, true, mark),
        };
    }
}

impl RetryLoop<'_> {
    /// Asks the nearest untried replica, with the call's mark, if any. Returns `None` if the leader
    /// must serve the read instead.
    pub(super) async fn attempt_replica(
        &mut self,
        route: &Route,
    ) -> Option<Result<Answer, AttemptError>> {
        let Some(mark) = self.call.after_write else { return self.attempt_nearest(route).await };
        // An index says nothing about another shard's log.
        if mark.shard != route.shard {
            return None;
        }
        // A replica waits in vain for a forged index, so leave time for the leader.
        let share = self.attempts.deadline.saturating_duration_since(Instant::now()) / 2;
        match timeout(share, self.attempt_nearest(route)).await.ok()?? {
            // The mark may be the cause: nodes refuse an index beyond their log.
            Err(failed) if matches!(failed.failure, Failure::Fatal | Failure::TimedOut) => None,
            result => Some(result),
        }
    }

    /// Replaces the mark, if there is one, by a linearizable read.
    pub(super) fn drop_mark(&mut self) {
        if self.call.after_write.take().is_some() {
            self.call.consistency = Consistency::Linearizable;
        }
    }

    /// Returns the options of a read after `mark`. The client's session is left unchanged.
    pub(super) fn options_after(&self, route: &Route, mark: WriteMark) -> v1::ReadOptions {
        let mut token = match self.call.consistency {
            Consistency::Session => self.driver.watcher.session.for_read(route.shard, &route.map),
            _ => SessionToken::default(),
        };
        mark.add_to(&mut token);
        let consistency = v1::Consistency::Session.into();
        v1::ReadOptions { consistency, session: token.encode(), ..Default::default() }
    }
}
