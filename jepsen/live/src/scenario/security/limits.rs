//! Checks that a rate limit lets 90 to 110 % through under steady, excessive demand. One principal
//! has a limit on operations, another on bytes; the load's principals have none.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Client, Error};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::extras::{Extras, connect};
use crate::testbed::Testbed;

/// Requests per second that each limit allows.
const RATE: u32 = 50;
/// Demand as a multiple of the limit.
const DEMAND_TIMES: u32 = 3;
/// Value size under the limit on bytes. The rest of a request adds about 1 %.
const VALUE_BYTES: usize = 8 << 10;
/// Number of keys: enough to reach every shard.
const KEYS: u32 = 31;
/// Deadline of a request. Until then the client repeats a refused one.
const DEADLINE: Duration = Duration::from_secs(1);
/// Time for the controller to divide the limit by demand, before the measurement.
const WARM_UP: Duration = Duration::from_secs(3);
/// Duration of the measurement.
const WINDOW: Duration = Duration::from_secs(10);
/// Percentages of the limit that may pass.
const ALLOWED: RangeInclusive<f64> = 90.0..=110.0;

/// A principal with a limit of [`RATE`] requests per second.
struct Limited {
    /// Name of the principal, of its limit, and of the flag that sets that.
    unit: &'static str,
    client: Client,
    value: Bytes,
}

/// The requests that ended during the measurement.
#[derive(Default)]
struct Tally {
    passed: u32,
    /// The others, by kind of error.
    errors: BTreeMap<String, u32>,
}

/// Measures both limits at the same time, and prints the results.
pub(super) async fn run(testbed: &mut Testbed<Extras>) -> Result<(), String> {
    let operations = Limited::create(testbed, "ops", 16, RATE as usize).await?;
    let bytes = Limited::create(testbed, "bytes", VALUE_BYTES, RATE as usize * VALUE_BYTES).await?;
    let tallies = tokio::join!(operations.demand(), bytes.demand());
    for (Limited { unit, .. }, tally) in [(operations, tallies.0), (bytes, tallies.1)] {
        let percent = f64::from(tally.passed) * 100.0 / (f64::from(RATE) * WINDOW.as_secs_f64());
        let line = format!(
            "{percent:.1} % of the limit on {unit} passed in {WINDOW:?}, under a demand of \
             {} %; errors {:?}",
            DEMAND_TIMES * 100,
            tally.errors
        );
        match ALLOWED.contains(&percent) {
            true => println!("    {line}"),
            false => testbed.violation(format!("{line}; expected {ALLOWED:?} %")),
        }
        testbed.operator.run(&format!("limit rm {unit}")).await?;
    }
    Ok(())
}

impl Limited {
    /// Creates the principal, writes its keys, and then limits it to `amount` per second.
    async fn create(
        testbed: &Testbed<Extras>,
        unit: &'static str,
        value_bytes: usize,
        amount: usize,
    ) -> Result<Limited, String> {
        let client = connect(testbed.new_principal(unit).await?)?;
        let limited = Limited { unit, client, value: vec![b'v'; value_bytes].into() };
        for number in 0..KEYS {
            let written = limited.client.put(limited.key(number), limited.value.clone()).await;
            written.map_err(|error| format!("write the keys of cert:{unit}: {error}"))?;
        }
        let set = format!("limit set {unit} --to cert:{unit} --{unit} {amount}");
        testbed.operator.run(&set).await?;
        Ok(limited)
    }

    fn key(&self, number: u32) -> String {
        format!("limit/{}/{}", self.unit, number % KEYS)
    }

    /// Sends reads and writes in turn at a fixed rate, whatever their results.
    async fn demand(&self) -> Tally {
        let began = Instant::now();
        let window = began + WARM_UP..began + WARM_UP + WINDOW;
        let mut requests = JoinSet::new();
        for number in 0_u32.. {
            let due = began + Duration::from_secs(1) * number / (RATE * DEMAND_TIMES);
            if due >= window.end {
                break;
            }
            sleep_until(due).await;
            let value = number.is_multiple_of(2).then(|| self.value.clone());
            let sent = request(self.client.clone(), self.key(number), value);
            requests.spawn(async move { (sent.await, Instant::now()) });
        }
        let (ended, mut tally) = (requests.join_all().await, Tally::default());
        for (result, _) in ended.into_iter().filter(|(_, at)| window.contains(at)) {
            match result {
                Ok(()) => tally.passed += 1,
                Err(error) => *tally.errors.entry(format!("{:?}", error.kind())).or_default() += 1,
            }
        }
        tally
    }
}

/// Writes `value`, or else reads.
async fn request(client: Client, key: String, value: Option<Bytes>) -> Result<(), Error> {
    match value {
        Some(value) => client.put(key, value).timeout(DEADLINE).await.map(drop),
        None => client.get(key).timeout(DEADLINE).await.map(drop),
    }
}
