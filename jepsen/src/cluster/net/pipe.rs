//! Models one connection: two ends, and one pipe of in-flight data per direction. Pure except for
//! the runtime's clock; callers pass in the link's state.

use std::collections::VecDeque;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::Bytes;
use coracle_storage_env::fs::faulty::SeededRng;
use tokio::time::Instant;

use super::limit::{LimitedLink, Segment};
use crate::observer::Wire;

/// Limit on in-flight bytes per direction, like socket buffers. Beyond it the sender waits.
const IN_FLIGHT_BYTES_MAX: usize = 256 << 10;

/// Maximum retransmission delay after a link is unblocked.
const RETRANSMIT_MS_MAX: u64 = 200;

/// Maximum delay of data whose sender has died. A peer takes its arrival for a sign of life, so a
/// delay of 2 s would make the restarted node exit as a copy. A real reset overtakes such data.
const AFTER_DEATH_MS_MAX: u64 = 1_000;

/// Latency of a link.
#[derive(Clone, Copy, Debug)]
pub struct LinkSpeed {
    /// Minimum latency.
    pub latency_ms_min: u64,
    /// Maximum latency, except for slow messages.
    pub latency_ms_max: u64,
    /// One in this many messages takes ten times as long.
    pub slow_one_in: u64,
}

impl LinkSpeed {
    pub(super) fn draw(&self, rng: &mut SeededRng) -> u64 {
        let span = self.latency_ms_max.saturating_sub(self.latency_ms_min);
        let ms = self.latency_ms_min + rng.below(span + 1);
        if rng.one_in(self.slow_one_in) { ms * 10 } else { ms }
    }
}

/// The state of one end of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum EndState {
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
pub(super) enum Packet {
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
    Eof,
    /// Data is in flight and arrives at this time.
    Until(Instant),
    Wait,
    Broken,
}

/// The result of a write.
pub(super) enum Push {
    /// This many bytes were sent.
    Accepted(usize),
    Wait,
    Broken,
}

/// One direction of a connection.
pub(super) struct Pipe {
    rng: SeededRng,
    speed: LinkSpeed,
    /// What the distance between regions adds to each latency.
    distance_ms: u64,
    packets: VecDeque<(Instant, Packet)>,
    bytes: usize,
    last_arrival: Instant,
    /// The start of the first packet, while it passes a link with a bandwidth.
    segment: Option<Segment>,
    is_finished: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    pub(super) fn new(rng: SeededRng, speed: LinkSpeed, distance_ms: u64) -> Pipe {
        Pipe {
            rng,
            speed,
            distance_ms,
            packets: VecDeque::new(),
            bytes: 0,
            last_arrival: Instant::now(),
            segment: None,
            is_finished: false,
            reader: None,
            writer: None,
        }
    }

    /// Retransmits the held items, in order.
    pub(super) fn retransmit(&mut self) -> Option<Waker> {
        let resent_at = after_ms(self.rng.below(RETRANSMIT_MS_MAX + 1));
        for (arrives, _) in &mut self.packets {
            *arrives = (*arrives).max(resent_at);
        }
        self.last_arrival = self.last_arrival.max(resent_at);
        self.reader.take()
    }

    /// Makes the items in flight arrive by `latest`, in order.
    fn deliver_by(&mut self, latest: Instant) {
        for (arrives, _) in &mut self.packets {
            *arrives = (*arrives).min(latest);
        }
        self.last_arrival = self.last_arrival.min(latest);
    }

    fn send(&mut self, packet: Packet, slowdown: u64) -> Option<Waker> {
        if let Packet::Data(bytes) = &packet {
            self.bytes += bytes.len();
        }
        let latency_ms = self.speed.draw(&mut self.rng) * slowdown + self.distance_ms;
        let arrives = after_ms(latency_ms).max(self.last_arrival);
        self.last_arrival = arrives;
        self.packets.push_back((arrives, packet));
        // The reader needs a wake only if the queue was empty.
        if self.packets.len() == 1 { self.reader.take() } else { None }
    }
}

/// Two ends, two pipes: `pipes[side]` carries what `side` sends.
pub(super) struct Connection {
    pub(super) hosts: [String; 2],
    /// The sending and receiving host of each pipe, as the network's tables name a link.
    pub(super) directions: [(String, String); 2],
    pub(super) ends: [EndState; 2],
    pub(super) pipes: [Pipe; 2],
    /// The decoder of its bytes, if it is observed.
    pub(super) wire: Option<Wire>,
}

impl Connection {
    pub(super) fn new(hosts: [String; 2], pipes: [Pipe; 2], wire: Option<Wire>) -> Connection {
        let directions = [0, 1].map(|side| (hosts[side].clone(), hosts[1 - side].clone()));
        Connection { hosts, directions, ends: [EndState::Open; 2], pipes, wire }
    }

    /// Returns whether both ends are closed or dead.
    pub(super) fn is_closed(&self) -> bool {
        self.ends.iter().all(|end| matches!(end, EndState::Closed | EndState::Dead))
    }

    pub(super) fn wakers(&mut self) -> Vec<Waker> {
        let wakers =
            self.pipes.iter_mut().flat_map(|pipe| [pipe.reader.take(), pipe.writer.take()]);
        wakers.flatten().collect()
    }

    /// Marks this end as dead. If only the process died, its OS resets the other end.
    pub(super) fn kill_end(&mut self, side: usize, sends_reset: bool) -> Vec<Waker> {
        let was_open = self.ends[side] == EndState::Open;
        self.ends[side] = EndState::Dead;
        self.pipes[side].deliver_by(after_ms(AFTER_DEATH_MS_MAX));
        if sends_reset && was_open {
            self.pipes[side].send(Packet::Reset, 1);
        }
        self.wakers()
    }

    /// Sends a reset from a dead end whose host is back, if data is in flight to it.
    pub(super) fn answer_with_reset(&mut self, side: usize) -> Option<Waker> {
        let has_inbound = !self.pipes[1 - side].packets.is_empty();
        if has_inbound { self.pipes[side].send(Packet::Reset, 1) } else { None }
    }

    pub(super) fn pull(
        &mut self,
        side: usize,
        capacity: usize,
        is_blocked: bool,
        link: Option<&mut LimitedLink>,
        context: &mut Context<'_>,
    ) -> (Pull, Option<Waker>) {
        if matches!(self.ends[side], EndState::Reset | EndState::Dead) {
            return (Pull::Broken, None);
        }
        // The data of a dead sender must arrive within `AFTER_DEATH_MS_MAX`.
        let link = link.filter(|_| self.ends[1 - side] != EndState::Dead);
        let pipe = &mut self.pipes[1 - side];
        pipe.reader = Some(context.waker().clone());
        let Some((arrives, packet)) = pipe.packets.front_mut() else {
            return (Pull::Wait, None);
        };
        if is_blocked {
            return (Pull::Wait, None);
        }
        let arrives = *arrives + link.as_ref().map_or(Duration::ZERO, |link| link.limit.delay);
        if arrives > Instant::now() {
            return (Pull::Until(arrives), None);
        }
        match packet {
            Packet::Finish => (Pull::Eof, None),
            Packet::Reset => {
                self.ends[side] = EndState::Reset;
                // Wake a blocked writer too.
                (Pull::Broken, self.pipes[side].writer.take())
            }
            Packet::Data(bytes) => {
                let segment = pipe.segment.take().or_else(|| link?.queue(bytes.len()));
                if let Some(passing) = segment.filter(|it| it.passed_at > Instant::now()) {
                    pipe.segment = Some(passing);
                    return (Pull::Until(passing.passed_at), None);
                }
                let taken =
                    bytes.split_to(capacity.min(segment.map_or(bytes.len(), |it| it.bytes)));
                let rest = segment.map(|it| Segment { bytes: it.bytes - taken.len(), ..it });
                pipe.segment = rest.filter(|rest| rest.bytes > 0);
                let is_complete = bytes.is_empty();
                if is_complete {
                    pipe.packets.pop_front();
                }
                pipe.bytes -= taken.len();
                (Pull::Bytes(taken, is_complete), pipe.writer.take())
            }
        }
    }

    /// Sends data. `is_reachable`: replies of the remote OS get through. `is_off`: the remote host
    /// has no power.
    pub(super) fn push(
        &mut self,
        side: usize,
        data: &[u8],
        slowdown: u64,
        is_reachable: bool,
        is_off: bool,
        context: &mut Context<'_>,
    ) -> (Push, Option<Waker>) {
        if self.ends[side] != EndState::Open || self.pipes[side].is_finished {
            return (Push::Broken, None);
        }
        let accepted = Push::Accepted(data.len());
        match self.ends[1 - side] {
            EndState::Closed | EndState::Dead if is_reachable && !is_off => {
                // The remote OS no longer knows the connection. Its reset queues behind its pending
                // data, which is still delivered.
                let back = &mut self.pipes[1 - side];
                return match back.packets.back() {
                    Some((arrives, Packet::Reset)) if *arrives <= Instant::now() => {
                        (Push::Broken, None)
                    }
                    Some((_, Packet::Reset)) => (accepted, None),
                    _ => (accepted, back.send(Packet::Reset, slowdown)),
                };
            }
            _ => {}
        }
        let pipe = &mut self.pipes[side];
        if pipe.bytes >= IN_FLIGHT_BYTES_MAX {
            pipe.writer = Some(context.waker().clone());
            return (Push::Wait, None);
        }
        (accepted, pipe.send(Packet::Data(Bytes::copy_from_slice(data)), slowdown))
    }

    /// Shuts down this end for writing.
    pub(super) fn finish(&mut self, side: usize) -> Option<Waker> {
        let pipe = &mut self.pipes[side];
        if self.ends[side] != EndState::Open || std::mem::replace(&mut pipe.is_finished, true) {
            return None;
        }
        pipe.send(Packet::Finish, 1)
    }

    /// Closes this end and returns the waker of a blocked remote writer.
    pub(super) fn close(&mut self, side: usize) -> Option<Waker> {
        if self.ends[side] != EndState::Dead {
            self.ends[side] = EndState::Closed;
        }
        self.pipes[1 - side].writer.take()
    }
}

fn after_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}
