//! Checks bank histories. A bank's accounts share one entity, start at zero and may be overdrawn.
//! Transfers are atomic batches.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{FINAL_READ, LOST, Violation};
use crate::history::calls::{Call, CallEnd};

const ATOMIC: &str = "a transfer is atomic";

/// An operation on a bank.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BankOp {
    /// Moves money.
    Transfer {
        /// The bank's number.
        bank: u64,
        /// The debited account.
        from: usize,
        /// The credited account.
        to: usize,
        /// The amount transferred.
        amount: i64,
    },
    /// Reads all accounts at one version.
    Read {
        /// The bank's number.
        bank: u64,
        /// Balances by account.
        balances: Vec<i64>,
    },
}

/// Returns the violations in a history; their `calls` are indexes into it.
pub fn check(calls: &[Call<BankOp>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut add = |rule, bank: u64, why: String, at: &[usize]| {
        let calls = at.iter().map(|at| *at as u64).collect();
        violations.push(Violation { rule, key: format!("bank {bank}"), why, calls });
    };
    let mut last: BTreeMap<u64, (usize, &[i64])> = BTreeMap::new();
    let mut totals: BTreeMap<(u64, usize), Account> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        match &call.act {
            BankOp::Transfer { bank, from, to, amount } => {
                last.entry(*bank).or_insert((at, &[]));
                for (account, amount) in [(from, -amount), (to, *amount)] {
                    totals.entry((*bank, *account)).or_default().count(call, amount);
                }
            }
            BankOp::Read { bank, balances } if call.is_ok() => {
                let sum: i64 = balances.iter().sum();
                if sum != 0 {
                    add(ATOMIC, *bank, format!("{balances:?} sums to {sum}, not 0"), &[at]);
                }
                last.insert(*bank, (at, balances));
            }
            BankOp::Read { .. } => {}
        }
    }
    for ((bank, account), totals) in &totals {
        let (at, balances) = last[bank];
        if balances.is_empty() || totals.last_ack_us >= calls[at].began_us {
            add(FINAL_READ, *bank, "no read began after the last transfer".to_owned(), &[]);
            continue;
        }
        let balance = balances.get(*account).copied().unwrap_or_default();
        let (min, max) =
            (totals.balance + totals.unknown_debits, totals.balance + totals.unknown_credits);
        if !(min..=max).contains(&balance) {
            let why = format!("account {account} holds {balance}, not {min} to {max}");
            add(LOST, *bank, why, &[at]);
        }
    }
    violations
}

/// Totals of the transfers to and from an account.
#[derive(Default)]
struct Account {
    /// Sum of the acknowledged transfers.
    balance: i64,
    /// Sum of the credits with unknown outcome.
    unknown_credits: i64,
    /// Sum of the debits with unknown outcome; never positive.
    unknown_debits: i64,
    /// Time of the last acknowledgement.
    last_ack_us: u64,
}

impl Account {
    fn count(&mut self, call: &Call<BankOp>, amount: i64) {
        match call.end {
            CallEnd::Ok => {
                self.balance += amount;
                self.last_ack_us = self.last_ack_us.max(call.ended_us);
            }
            CallEnd::Unknown if amount > 0 => self.unknown_credits += amount,
            CallEnd::Unknown => self.unknown_debits += amount,
            CallEnd::Fail => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::calls::call;

    fn violated_rules(balances: &[i64]) -> Vec<&'static str> {
        let transfer = |from, to, amount| BankOp::Transfer { bank: 1, from, to, amount };
        let calls = [
            call(1, [1, 5], CallEnd::Ok, transfer(0, 1, 10)),
            call(2, [2, 30], CallEnd::Unknown, transfer(1, 2, 4)),
            call(2, [3, 4], CallEnd::Fail, transfer(0, 2, 100)),
            call(1, [40, 50], CallEnd::Ok, BankOp::Read { bank: 1, balances: balances.to_vec() }),
        ];
        check(&calls).iter().map(|violation| violation.rule).collect()
    }

    #[test]
    fn half_transfers_and_lost_ones_are_found() {
        assert_eq!(violated_rules(&[-10, 10, 0]), Vec::<&str>::new());
        assert_eq!(
            violated_rules(&[-10, 6, 4]),
            Vec::<&str>::new(),
            "the unknown write was applied"
        );
        assert_eq!(violated_rules(&[-10, 6, 0]), [ATOMIC]);
        assert_eq!(
            violated_rules(&[0, 0, 0]),
            [LOST, LOST],
            "both sides are lost, so the sum is right"
        );
        assert_eq!(
            violated_rules(&[-110, 10, 100]),
            [LOST, LOST],
            "a refused transfer was applied"
        );
        assert_eq!(violated_rules(&[]), [FINAL_READ, FINAL_READ, FINAL_READ]);
    }
}
