//! Checks both halves of a lease: a leader serves reads only while a majority is bound to it, and a
//! bound replica neither votes nor campaigns.
//!
//! **Reads.** An acknowledgement counts once it has reached the leader, for three quarters of the
//! shorter of the two nodes' leases, from when its request entered the network. The leader's own
//! count begins earlier, so a correct one holds no lease that this rule does not see. The rule asks
//! only about the start of a read, so it also accepts a confirmation by later heartbeats. No read
//! may start once the leader has asked for a transfer or its successor has sent a message.
//!
//! **Votes.** A replica's lease begins after the request entered the network, and it decides on a
//! vote before that vote enters the network. So the time that the rule sees between the two is at
//! least the real one. A transfer, a successor or the leader's own campaign releases the replica.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::decode::Sides;
use super::{Checked, ReadStart};

/// A follower's acknowledgement of a leader's request.
#[derive(Clone, Copy)]
pub(super) struct Ack {
    pub(super) follower: u64,
    pub(super) term: u64,
    /// When the request entered the network.
    pub(super) requested_at: Instant,
    /// The leases that the leader's and the follower's node have named.
    pub(super) leases: [Duration; 2],
}

#[derive(Default)]
pub(super) struct Leases {
    /// By shard: the newest term whose leader has sent a message, and that leader.
    newest_terms: BTreeMap<u64, (u64, u64)>,
    /// By shard: the newest term whose leader has a successor or has asked for one.
    ended_terms: BTreeMap<u64, u64>,
    /// By follower: the newest term that it has acknowledged, and the end of that promise.
    promises: BTreeMap<u64, (u64, Instant)>,
    /// By follower and term: until when the leader may count on it.
    counted: BTreeMap<(u64, u64), Instant>,
}

impl Leases {
    /// Notes a leader's message, and returns whether it is the first of a new term.
    pub(super) fn lead(&mut self, shard: u64, vote @ (term, _): (u64, u64)) -> bool {
        self.end_term(shard, term.saturating_sub(1));
        let newest = self.newest_terms.entry(shard).or_default();
        std::mem::replace(newest, vote.max(*newest)).0 < term
    }

    /// Checks a request for votes. A leader that makes one has left its term.
    pub(super) fn campaign(&mut self, shard: u64, (term, candidate): (u64, u64)) -> Checked {
        if let Some(&(led, leader)) = self.newest_terms.get(&shard)
            && leader == candidate
            && led < term
        {
            self.end_term(shard, led);
        }
        self.check_vote(shard, candidate, term)
    }

    pub(super) fn end_term(&mut self, shard: u64, term: u64) {
        let ended = self.ended_terms.entry(shard).or_default();
        *ended = term.max(*ended);
    }

    pub(super) fn ended_term(&self, shard: u64) -> u64 {
        self.ended_terms.get(&shard).copied().unwrap_or(0)
    }

    /// Notes that a follower has sent an acknowledgement.
    pub(super) fn promise(&mut self, ack: Ack) {
        let promise = (ack.term, ack.requested_at + ack.leases[1]);
        let newest = self.promises.entry(ack.follower).or_insert(promise);
        *newest = promise.max(*newest);
    }

    /// Notes that the leader has received an acknowledgement.
    pub(super) fn count(&mut self, ack: Ack) {
        let until = ack.requested_at + ack.leases[0].min(ack.leases[1]) * 3 / 4;
        let latest = self.counted.entry((ack.follower, ack.term)).or_insert(until);
        *latest = until.max(*latest);
    }

    /// Checks a vote for another replica, or a campaign.
    pub(super) fn check_vote(&self, shard: u64, voter: u64, term: u64) -> Checked {
        let Some(&(promised, until)) = self.promises.get(&voter) else { return Ok(()) };
        let early = until.saturating_duration_since(Instant::now());
        if early.is_zero() || term <= promised || promised <= self.ended_term(shard) {
            return Ok(());
        }
        let why = format!("shard {shard}: replica {voter} votes in term {term}, {early:?} early");
        Err(("a replica grants no vote within its leader's lease", why))
    }

    pub(super) fn check_read(
        &self,
        start: ReadStart,
        leader: u64,
        term: u64,
        sides: &Sides,
    ) -> Checked {
        let who = || format!("shard {}: replica {leader} of term {term}", start.shard);
        if term <= start.ended_term {
            return Err(("a leader serves no read after a transfer or an election", who()));
        }
        let is_bound = |voter: u64| {
            voter == leader || self.counted.get(&(voter, term)).is_some_and(|end| start.at <= *end)
        };
        match sides
            .iter()
            .find(|voters| 2 * voters.iter().filter(|it| is_bound(**it)).count() <= voters.len())
        {
            Some(voters) => Err((
                "a leader serves reads only while a majority is bound to it",
                format!("{}, with the voters {voters:?}", who()),
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lease_binds_both_ends_until_it_expires_or_is_handed_over() {
        let (mut leases, began, ms) = (Leases::default(), Instant::now(), Duration::from_millis);
        let ack = Ack { follower: 12, term: 3, requested_at: began, leases: [ms(1_000), ms(400)] };
        let reads = |leases: &Leases, after_ms, sides: &[[u64; 3]]| {
            let (at, ended_term) = (began + ms(after_ms), leases.ended_term(1));
            let sides = sides.iter().map(|side| (*side).into()).collect();
            leases.check_read(ReadStart { shard: 1, at, applied: 0, ended_term }, 11, 3, &sides)
        };
        let voters = [11, 12, 13];
        assert!(leases.lead(1, (3, 11)) && !leases.lead(1, (3, 11)));
        leases.promise(ack);
        assert!(reads(&leases, 0, &[voters]).is_err(), "the acknowledgement has not arrived");
        leases.count(ack);
        assert!(reads(&leases, 300, &[voters]).is_ok());
        assert!(reads(&leases, 301, &[voters]).is_err());
        assert!(reads(&leases, 0, &[voters, [11, 13, 14]]).is_err(), "both sides count");
        assert!(leases.check_vote(1, 12, 4).is_err() && leases.campaign(1, (4, 13)).is_ok());
        assert!(leases.campaign(1, (4, 12)).is_err() && leases.campaign(1, (4, 11)).is_ok());
        assert!(reads(&leases, 0, &[voters]).is_err() && leases.check_vote(1, 12, 4).is_ok());
    }
}
