//! Puts hosts into regions, with a delay for each direction between two of them.

use std::collections::BTreeMap;

use super::SimNet;

/// The regions of hosts, and the delays between regions. A host without a region is near all.
#[derive(Default)]
pub(super) struct Regions {
    of_host: BTreeMap<String, usize>,
    /// One-way delays by sending and receiving region.
    delays_ms: BTreeMap<(usize, usize), u64>,
}

impl Regions {
    /// Returns what the distance adds to the latency from one host to another.
    pub(super) fn delay_ms(&self, from: &str, to: &str) -> u64 {
        let pair = self.of_host.get(from).copied().zip(self.of_host.get(to).copied());
        pair.and_then(|pair| self.delays_ms.get(&pair).copied()).unwrap_or(0)
    }
}

impl SimNet {
    /// Puts a host into a region, before it has connections.
    pub fn place(&self, host: &str, region: usize) {
        self.state.lock().regions.of_host.insert(host.to_owned(), region);
    }

    /// Sets the delay from one region to another, before they have connections.
    pub fn set_distance(&self, from: usize, to: usize, delay_ms: u64) {
        self.state.lock().regions.delays_ms.insert((from, to), delay_ms);
    }

    /// Blocks all traffic between a region and the others, until it is healed.
    pub fn cut_off(&self, region: usize) {
        let hosts = self.state.lock().regions.of_host.clone();
        for (inside, _) in hosts.iter().filter(|(_, it)| **it == region) {
            for (outside, _) in hosts.iter().filter(|(_, it)| **it != region) {
                self.block(inside, outside);
                self.block(outside, inside);
            }
        }
    }
}
