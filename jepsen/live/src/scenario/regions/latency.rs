//! Measures each kind of request at home and abroad in round trips, and checks it against the
//! manual.

use std::time::Duration;

use coracle_client::{Client, Consistency};
use tokio::time::Instant;

use super::extras::{Links, REGIONS};
use crate::testbed::{Quantiles, Testbed};

/// Requests of each kind. Their median leaves out the first, which may open a connection.
const SAMPLES: usize = 11;
/// What a busy machine may add to a request: most of a round trip, and at least this.
const ALLOWANCE_MIN: Duration = Duration::from_millis(100);

/// Prints the table, and records a violation for each request that takes a round trip too many.
pub(super) async fn measure(testbed: &mut Testbed<Links>) -> Result<(), String> {
    let round_trip = testbed.extras.round_trip;
    let allowance = ALLOWANCE_MIN.max(round_trip * 3 / 4);
    let clients = [testbed.client_in(REGIONS[0])?, testbed.client_in(REGIONS[2])?];
    let kinds: [(&str, Option<Consistency>, [u32; 2]); 5] = [
        ("put", None, [1, 2]),
        ("get", Some(Consistency::Linearizable), [0, 1]),
        ("session get", Some(Consistency::Session), [0, 0]),
        ("bounded get", Some(Consistency::Bounded(round_trip * 8)), [0, 0]),
        ("any get", Some(Consistency::Any), [0, 0]),
    ];
    let mut slow = Vec::new();
    println!("medians in round trips of {round_trip:?}\n{:12} {:>8} {:>8}", "", "home", "abroad");
    for (name, consistency, expected) in kinds {
        let mut row = format!("{name:12}");
        for (client, expected) in clients.iter().zip(expected) {
            let took = median(client, consistency).await.map_err(|why| format!("{name}: {why}"))?;
            row.push_str(&format!(" {:8.2}", took.div_duration_f64(round_trip)));
            if took > round_trip * expected + allowance {
                slow.push(format!("{name} takes {took:?} instead of {expected} round trips"));
            }
        }
        println!("{row}");
    }
    testbed.check("requests take the round trips that the manual states", &slow);
    for client in clients {
        client.close().await;
    }
    Ok(())
}

/// Times gets of a consistency, or puts.
async fn median(client: &Client, consistency: Option<Consistency>) -> Result<Duration, String> {
    let mut took = Vec::new();
    for _ in 0..SAMPLES {
        let began = Instant::now();
        let result = match consistency {
            Some(consistency) => client.get("latency").consistency(consistency).await.map(drop),
            None => client.put("latency", "value").await.map(drop),
        };
        result.map_err(|error| error.to_string())?;
        took.push(began.elapsed());
    }
    Ok(Quantiles::of(&took).p50)
}
