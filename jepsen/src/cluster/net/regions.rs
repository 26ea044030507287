//! Puts hosts into regions, with a delay for each direction between two of them.

use std::collections::BTreeMap;

use super::SimNet;

/// Sees the sender, the receiver, its region, and the bytes.
type Inspector = Box<dyn Fn(&str, &str, usize, &[u8]) + Send>;

/// The regions of hosts, and the delays between regions. A host without a region is near all.
#[derive(Default)]
pub(super) struct Regions {
    of_host: BTreeMap<String, usize>,
    /// One-way delays by sending and receiving region.
    delays_ms: BTreeMap<(usize, usize), u64>,
    inspector: Option<Inspector>,
}

impl Regions {
    /// Returns what the distance adds to the latency from one host to another.
    pub(super) fn delay_ms(&self, from: &str, to: &str) -> u64 {
        let pair = self.of_host.get(from).copied().zip(self.of_host.get(to).copied());
        pair.and_then(|pair| self.delays_ms.get(&pair).copied()).unwrap_or(0)
    }

    /// Shows the inspector what a host sends, if that leaves its region.
    pub(super) fn inspect(&self, (from, to): &(String, String), bytes: &[u8]) {
        if let Some(inspector) = &self.inspector
            && let Some((source, target)) = self.of_host.get(from).zip(self.of_host.get(to))
            && source != target
        {
            inspector(from, to, *target, bytes);
        }
    }
}

impl SimNet {
    /// Puts a host into a region, before it has connections.
    pub fn place(&self, host: &str, region: usize) {
        self.state.lock().regions.of_host.insert(host.to_owned(), region);
    }

    /// Puts a host into the region of another, if that has one.
    pub fn place_beside(&self, host: &str, other: &str) {
        let region = self.state.lock().regions.of_host.get(other).copied();
        region.into_iter().for_each(|region| self.place(host, region));
    }

    /// Shows `inspector` all bytes that pass between regions. It must not use the network.
    pub fn inspect_borders(&self, inspector: Inspector) {
        self.state.lock().regions.inspector = Some(inspector);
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
