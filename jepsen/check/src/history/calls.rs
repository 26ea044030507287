//! Records completed operations with their results. All workloads except registers use this history
//! format.

use std::io::{self, BufRead, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How an operation ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallEnd {
    /// The operation succeeded.
    Ok,
    /// The operation definitely did not happen.
    Fail,
    /// The outcome is unknown; the operation may still take effect.
    Unknown,
}

/// One operation, stored as one line.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Call<A> {
    /// The client's number.
    pub client: u32,
    /// Start time, relative to the start of the run.
    pub began_us: u64,
    /// Time at which the call returned.
    pub ended_us: u64,
    /// The outcome.
    pub end: CallEnd,
    /// The request and its result.
    pub act: A,
}

impl<A> Call<A> {
    /// Returns whether this call ended before `other` started. Calls within one microsecond are
    /// unordered.
    pub fn is_before<B>(&self, other: &Call<B>) -> bool {
        self.ended_us < other.began_us
    }

    /// Returns whether the call succeeded.
    pub fn is_ok(&self) -> bool {
        self.end == CallEnd::Ok
    }
}

/// A recorder of calls in completion order. Clones append to the same list.
pub struct Calls<A> {
    began: Instant,
    calls: Arc<Mutex<Vec<Call<A>>>>,
}

impl<A> Clone for Calls<A> {
    fn clone(&self) -> Self {
        Calls { began: self.began, calls: self.calls.clone() }
    }
}

impl<A: Clone> Calls<A> {
    /// Creates a recorder whose times are relative to `began`.
    pub fn since(began: Instant) -> Calls<A> {
        Calls { began, calls: Arc::default() }
    }

    /// Returns the current time.
    pub fn now_us(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Records a call that started at `began_us` and ends now.
    pub fn push(&self, client: u32, began_us: u64, end: CallEnd, act: A) {
        let ended_us = self.now_us();
        self.calls.lock().push(Call { client, began_us, ended_us, end, act });
    }

    /// Returns the calls recorded so far.
    pub fn all(&self) -> Vec<Call<A>> {
        self.calls.lock().clone()
    }
}

/// Writes one JSON object per line.
pub fn write<A: Serialize>(calls: &[Call<A>], out: &mut dyn Write) -> io::Result<()> {
    for call in calls {
        serde_json::to_writer(&mut *out, call)?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Reads what [`write()`] wrote.
pub fn read<A: DeserializeOwned>(input: &mut dyn BufRead) -> io::Result<Vec<Call<A>>> {
    let mut calls = Vec::new();
    for line in input.lines() {
        calls.push(serde_json::from_str(&line?)?);
    }
    Ok(calls)
}

/// Builds a call for checker tests.
#[cfg(test)]
pub(crate) fn call<A>(
    client: u32,
    [began_us, ended_us]: [u64; 2],
    end: CallEnd,
    act: A,
) -> Call<A> {
    Call { client, began_us, ended_us, end, act }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_round_trip() {
        let calls = vec![call(1, [5, 9], CallEnd::Ok, 7_u64), call(2, [6, 6], CallEnd::Unknown, 8)];
        let mut lines = Vec::new();
        write(&calls, &mut lines).expect("memory");
        assert_eq!(lines.iter().filter(|byte| **byte == b'\n').count(), 2);
        assert_eq!(read::<u64>(&mut &lines[..]).expect("lines"), calls);
        assert!(!calls[0].is_before(&calls[1]));
        assert!(calls[1].is_before(&call(1, [7, 8], CallEnd::Ok, 0_u64)));
    }
}
