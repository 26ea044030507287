//! Tracks one file of the faulty file system: visible content, durable content and unsynced
//! changes.

use std::collections::{BTreeMap, VecDeque};

use super::loss::Loss;
use super::rng::SeededRng;

/// Granularity of torn writes. No drive guarantees atomicity beyond a sector.
const SECTOR: usize = 512;
const PAGE: u64 = 4096;

/// A file's bytes. Sparse: pages that were never written take no memory.
#[derive(Clone, Default)]
struct Content {
    len: u64,
    pages: BTreeMap<u64, Box<[u8]>>,
}

#[derive(Clone)]
enum UnsyncedChange {
    Write(u64, Box<[u8]>),
    Len(u64),
}

/// One file: its visible and durable content, and its unsynced changes in order.
#[derive(Clone, Default)]
pub(super) struct Inode {
    visible: Content,
    durable: Content,
    unsynced: VecDeque<UnsyncedChange>,
}

impl Content {
    fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        let len = (buf.len() as u64).min(self.len.saturating_sub(offset)) as usize;
        let mut done = 0;
        while done < len {
            let at = offset + done as u64;
            let (page, start) = (at / PAGE, (at % PAGE) as usize);
            let chunk_len = (PAGE as usize - start).min(len - done);
            let out = &mut buf[done..done + chunk_len];
            match self.pages.get(&page) {
                Some(bytes) => out.copy_from_slice(&bytes[start..start + chunk_len]),
                None => out.fill(0),
            }
            done += chunk_len;
        }
        len
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let mut done = 0;
        while done < data.len() {
            let at = offset + done as u64;
            let (page, start) = (at / PAGE, (at % PAGE) as usize);
            let chunk_len = (PAGE as usize - start).min(data.len() - done);
            let bytes =
                self.pages.entry(page).or_insert_with(|| vec![0; PAGE as usize].into_boxed_slice());
            bytes[start..start + chunk_len].copy_from_slice(&data[done..done + chunk_len]);
            done += chunk_len;
        }
        self.len = self.len.max(offset + data.len() as u64);
    }

    fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.pages.split_off(&len.div_ceil(PAGE));
            if let Some(last) = self.pages.get_mut(&(len / PAGE)) {
                last[(len % PAGE) as usize..].fill(0);
            }
        }
        self.len = len;
    }

    fn apply(&mut self, change: &UnsyncedChange) {
        match change {
            UnsyncedChange::Write(offset, data) => self.write(*offset, data),
            UnsyncedChange::Len(len) => self.set_len(*len),
        }
    }
}

impl Inode {
    pub(super) fn len(&self) -> u64 {
        self.visible.len
    }

    pub(super) fn read(&self, buf: &mut [u8], offset: u64) -> usize {
        self.visible.read(buf, offset)
    }

    pub(super) fn write(&mut self, offset: u64, data: &[u8]) {
        self.visible.write(offset, data);
        self.unsynced.push_back(UnsyncedChange::Write(offset, data.into()));
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.visible.set_len(len);
        self.unsynced.push_back(UnsyncedChange::Len(len));
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            self.durable.apply(&change);
        }
    }

    /// Models a failed sync: the kernel marks the pages clean although they never reached the disk.
    pub(super) fn drop_unsynced(&mut self) {
        self.unsynced.clear();
    }

    pub(super) fn flip_bit(&mut self, offset: u64, bit: u8) {
        for content in [&mut self.visible, &mut self.durable] {
            let mut byte = [0];
            if content.read(&mut byte, offset) == 1 {
                content.write(offset, &[byte[0] ^ (1 << bit)]);
            }
        }
    }

    /// Returns the file's state after a machine crash.
    pub(super) fn after_crash(&self, loss: Loss, rng: &mut SeededRng) -> Inode {
        let mut surviving = self.durable.clone();
        match loss {
            Loss::All => {}
            Loss::Nothing => unreachable!("a process kill does not change files"),
            Loss::Subset => {
                for change in &self.unsynced {
                    match (rng.below(3), change) {
                        (0, _) => {}
                        (1, _) | (_, UnsyncedChange::Len(_)) => surviving.apply(change),
                        (_, UnsyncedChange::Write(offset, data)) => {
                            tear(&mut surviving, *offset, data, rng)
                        }
                    }
                }
            }
        }
        Inode { visible: surviving.clone(), durable: surviving, unsynced: VecDeque::new() }
    }
}

/// Keeps a random subset of a write's sectors. Sectors are aligned to the file, not to the write.
fn tear(surviving: &mut Content, offset: u64, data: &[u8], rng: &mut SeededRng) {
    let mut start = 0;
    while start < data.len() {
        let at = offset + start as u64;
        let chunk_len = (SECTOR - at as usize % SECTOR).min(data.len() - start);
        if rng.one_in(2) {
            surviving.write(at, &data[start..start + chunk_len]);
        }
        start += chunk_len;
    }
}
