//! Remembers which node has sent a scan's page. Only the node that serves the last page learns of the
//! scan's end, so all streams of a scan go to one node.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

/// Pages that a client remembers. After an older one, a scan goes on with any node.
const PAGE_NODES_MAX: usize = 256;

/// Recent resume tokens, each with the address of its node.
#[derive(Default)]
pub(crate) struct PageNodes(Mutex<VecDeque<(Bytes, String)>>);

impl PageNodes {
    pub(crate) fn get(&self, token: &[u8]) -> Option<String> {
        let known = self.0.lock();
        known.iter().rev().find(|(it, _)| it == token).map(|(_, address)| address.clone())
    }

    pub(crate) fn add(&self, token: &[u8], address: &str) {
        let mut known = self.0.lock();
        if known.len() == PAGE_NODES_MAX {
            known.pop_front();
        }
        // The token would keep its whole page in memory.
        known.push_back((Bytes::copy_from_slice(token), address.to_owned()));
    }
}
