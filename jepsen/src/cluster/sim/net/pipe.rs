//! Models one connection: two ends, and one pipe of in-flight data per direction. Pure except for
//! the runtime's clock; callers pass in the link's state.

use std::collections::VecDeque;
use std::task::{Context, Waker};

use bytes::Bytes;
use coracle_storage::fs::faulty::Dice;
use tokio::time::Instant;

use super::{LinkSpeed, at};

/// Limit on in-flight bytes per direction, like socket buffers. Beyond it the sender waits.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 10;

/// Maximum retransmission delay after a link is unblocked.
const RETRANSMIT_MS_MAX: u64 = 200;

/// The state of one end of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum End {
    /// In use.
    Open,
    /// Dropped by its owner.
    Closed,
    /// Received a reset.
    Reset,
    /// Its host went down.
    Dead,
}

/// An item in flight.
pub(super) enum Item {
    /// Bytes.
    Data(Bytes),
    /// End of stream (FIN).
    Finish,
    /// The other end does not know this connection.
    Reset,
}

/// The result of a read.
pub(super) enum Pull {
    /// Data, and whether it completes one write of the sender.
    Bytes(Bytes, bool),
    End,
    /// Data is in flight and arrives at this time.
    Until(Instant),
    Wait,
    Broken,
}

/// The result of a write.
pub(super) enum Push {
    Taken,
    Wait,
    Broken,
}

/// One direction of a connection.
pub(super) struct Pipe {
    dice: Dice,
    speed: LinkSpeed,
    items: VecDeque<(Instant, Item)>,
    bytes: usize,
    last: Instant,
    is_finished: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    pub(super) fn new(dice: Dice, speed: LinkSpeed) -> Pipe {
        Pipe {
            dice,
            speed,
            items: VecDeque::new(),
            bytes: 0,
            last: Instant::now(),
            is_finished: false,
            reader: None,
            writer: None,
        }
    }

    /// Retransmits the held items, in order.
    pub(super) fn retransmit(&mut self) -> Option<Waker> {
        let again = at(self.dice.below(RETRANSMIT_MS_MAX + 1));
        for (arrives, _) in &mut self.items {
            *arrives = (*arrives).max(again);
        }
        self.last = self.last.max(again);
        self.reader.take()
    }

    fn send(&mut self, item: Item, times: u64) -> Option<Waker> {
        if let Item::Data(bytes) = &item {
            self.bytes += bytes.len();
        }
        let arrives = at(self.speed.draw(&mut self.dice) * times).max(self.last);
        self.last = arrives;
        self.items.push_back((arrives, item));
        // The reader needs a wake only if the queue was empty.
        if self.items.len() == 1 { self.reader.take() } else { None }
    }
}

/// Two ends, two pipes: `pipes[side]` carries what `side` sends.
pub(super) struct Connection {
    pub(super) hosts: [String; 2],
    pub(super) ends: [End; 2],
    pub(super) pipes: [Pipe; 2],
}

impl Connection {
    pub(super) fn new(hosts: [String; 2], pipes: [Pipe; 2]) -> Connection {
        Connection { hosts, ends: [End::Open; 2], pipes }
    }

    /// Returns the sending and receiving host of a pipe.
    pub(super) fn way(&self, side: usize) -> (String, String) {
        (self.hosts[side].clone(), self.hosts[1 - side].clone())
    }

    /// Returns whether both ends are closed or dead.
    pub(super) fn is_over(&self) -> bool {
        self.ends.iter().all(|end| matches!(end, End::Closed | End::Dead))
    }

    pub(super) fn wakers(&mut self) -> Vec<Waker> {
        let wakers =
            self.pipes.iter_mut().flat_map(|pipe| [pipe.reader.take(), pipe.writer.take()]);
        wakers.flatten().collect()
    }

    /// Marks this end as dead. If only the process died, its OS resets the other end.
    pub(super) fn die(&mut self, side: usize, is_told: bool) -> Vec<Waker> {
        let was_open = self.ends[side] == End::Open;
        self.ends[side] = End::Dead;
        if is_told && was_open {
            self.pipes[side].send(Item::Reset, 1);
        }
        self.wakers()
    }

    /// Sends a reset from a dead end whose host is back, if data is in flight to it.
    pub(super) fn answer_with_reset(&mut self, side: usize) -> Option<Waker> {
        let is_asked = !self.pipes[1 - side].items.is_empty();
        if is_asked { self.pipes[side].send(Item::Reset, 1) } else { None }
    }

    pub(super) fn pull(
        &mut self,
        side: usize,
        room: usize,
        is_blocked: bool,
        context: &mut Context<'_>,
    ) -> (Pull, Option<Waker>) {
        if matches!(self.ends[side], End::Reset | End::Dead) {
            return (Pull::Broken, None);
        }
        let pipe = &mut self.pipes[1 - side];
        pipe.reader = Some(context.waker().clone());
        let Some((arrives, item)) = pipe.items.front_mut() else {
            return (Pull::Wait, None);
        };
        if is_blocked {
            return (Pull::Wait, None);
        }
        if *arrives > Instant::now() {
            return (Pull::Until(*arrives), None);
        }
        match item {
            Item::Finish => (Pull::End, None),
            Item::Reset => {
                self.ends[side] = End::Reset;
                // Wake a blocked writer too.
                (Pull::Broken, self.pipes[side].writer.take())
            }
            Item::Data(bytes) => {
                let taken = bytes.split_to(room.min(bytes.len()));
                let is_whole = bytes.is_empty();
                if is_whole {
                    pipe.items.pop_front();
                }
                pipe.bytes -= taken.len();
                (Pull::Bytes(taken, is_whole), pipe.writer.take())
            }
        }
    }

    /// Sends an item. `is_heard`: replies of the remote OS get through. `is_dark`: the remote host
    /// has no power.
    pub(super) fn push(
        &mut self,
        side: usize,
        item: Item,
        times: u64,
        is_heard: bool,
        is_dark: bool,
        context: &mut Context<'_>,
    ) -> (Push, Option<Waker>) {
        if self.ends[side] != End::Open || self.pipes[side].is_finished {
            return (Push::Broken, None);
        }
        match self.ends[1 - side] {
            End::Closed | End::Dead if is_heard && !is_dark => {
                // The remote OS no longer knows the connection. Its reset queues behind its pending
                // data, which is still delivered.
                let back = &mut self.pipes[1 - side];
                return match back.items.back() {
                    Some((arrives, Item::Reset)) if *arrives <= Instant::now() => {
                        (Push::Broken, None)
                    }
                    Some((_, Item::Reset)) => (Push::Taken, None),
                    _ => (Push::Taken, back.send(Item::Reset, times)),
                };
            }
            _ => {}
        }
        let pipe = &mut self.pipes[side];
        if pipe.bytes >= IN_FLIGHT_BYTES_MAX {
            pipe.writer = Some(context.waker().clone());
            return (Push::Wait, None);
        }
        (Push::Taken, pipe.send(item, times))
    }

    /// Shuts down this end for writing.
    pub(super) fn finish(&mut self, side: usize) -> Option<Waker> {
        let pipe = &mut self.pipes[side];
        if self.ends[side] != End::Open || std::mem::replace(&mut pipe.is_finished, true) {
            return None;
        }
        pipe.send(Item::Finish, 1)
    }

    /// Closes this end and returns the waker of a blocked remote writer.
    pub(super) fn close(&mut self, side: usize) -> Option<Waker> {
        if self.ends[side] != End::Dead {
            self.ends[side] = End::Closed;
        }
        self.pipes[1 - side].writer.take()
    }
}
