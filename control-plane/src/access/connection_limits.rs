//! Limits the connections of a listener.
//!
//! A connection is anonymous until it shows valid credentials. Anonymous connections share a fixed
//! number of slots. When all slots are taken, the limiter evicts the oldest anonymous connection of
//! the IP address that holds the most slots. So a flood from one address closes its own connections
//! first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Most connections. The largest supported cluster has 10,000 agents with up to three each.
const MAX_CONNECTIONS: usize = 65_536;
/// Most connections from one address, so that a single machine cannot take all. Thousands of agents
/// may share the address of a gateway.
const MAX_CONNECTIONS_PER_ADDRESS: usize = MAX_CONNECTIONS / 2;
/// Most anonymous connections. This bounds the memory that callers without credentials can occupy.
pub const MAX_ANONYMOUS_CONNECTIONS: usize = 1_024;
/// A younger anonymous connection is never evicted. This is enough for a handshake between
/// continents. During a flood, a listener accepts [`MAX_ANONYMOUS_CONNECTIONS`] connections in this
/// time.
const MIN_AGE_FOR_EVICTION: Duration = Duration::from_millis(400);
/// If this many connections authenticate within [`BURST_WINDOW`], agents are reconnecting, and the
/// slots become free by themselves. Evicting handshakes then would waste the work on them.
const BURST_CONNECTIONS: usize = 32;
const BURST_WINDOW: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionLimiter(Arc<Mutex<ConnectionTable>>);

#[derive(Debug, Default)]
struct ConnectionTable {
    /// The number of the next connection.
    next_number: u64,
    open_count: usize,
    open_by_address: BTreeMap<IpAddr, usize>,
    anonymous_count: usize,
    /// The anonymous connections by address, and then by number, which puts the oldest first.
    slots: BTreeMap<IpAddr, BTreeMap<u64, AnonymousSlot>>,
    /// When the latest connections showed credentials, oldest first.
    authentication_times: VecDeque<Instant>,
}

#[derive(Debug)]
struct AnonymousSlot {
    since: Instant,
    eviction: Arc<Eviction>,
}

/// Signals the task that serves a connection to close it.
#[derive(Debug, Default)]
struct Eviction {
    happened: AtomicBool,
    task: AtomicWaker,
}

/// One open connection.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    pub address: IpAddr,
    /// Unique on its listener.
    pub number: u64,
    eviction: Arc<Eviction>,
    limiter: ConnectionLimiter,
}

impl ConnectionTable {
    fn is_reconnect_burst(&self) -> bool {
        self.authentication_times.len() == BURST_CONNECTIONS
            && self
                .authentication_times
                .front()
                .is_some_and(|at| at.elapsed() < BURST_WINDOW)
    }

    /// Frees the oldest slot of the address that has the most, if it may be evicted now.
    fn take_slot_to_evict(&mut self) -> Option<AnonymousSlot> {
        // Among addresses with equally many slots, the one with the oldest connection is chosen.
        let (&address, slots) = self.slots.iter().min_by_key(|&(_, slots)| {
            let oldest_number = slots.keys().next();
            (Reverse(slots.len()), oldest_number)
        })?;
        let (&number, oldest) = slots.first_key_value()?;
        if oldest.since.elapsed() < MIN_AGE_FOR_EVICTION || self.is_reconnect_burst() {
            return None;
        }
        self.free_slot(address, number)
    }

    fn free_slot(&mut self, address: IpAddr, number: u64) -> Option<AnonymousSlot> {
        let slots = self.slots.get_mut(&address)?;
        let slot = slots.remove(&number)?;
        if slots.is_empty() {
            self.slots.remove(&address);
        }
        self.anonymous_count -= 1;
        Some(slot)
    }
}

impl ConnectionLimiter {
    /// Frees a slot if all are taken. Returns whether one is free now.
    pub fn make_room(&self) -> bool {
        let has_room = self.0.lock().anonymous_count < MAX_ANONYMOUS_CONNECTIONS;
        has_room || self.evict()
    }

    /// Closes one anonymous connection, unless it is too young or agents are reconnecting in a
    /// burst. Returns whether it did.
    pub fn evict(&self) -> bool {
        let mut table = self.0.lock();
        let Some(slot) = table.take_slot_to_evict() else {
            return false;
        };
        slot.eviction.happened.store(true, Ordering::Release);
        slot.eviction.task.wake();
        true
    }

    /// Registers a new, anonymous connection; `None` if there are too many connections.
    pub fn register(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let mut table = self.0.lock();
        let open_from_address = table.open_by_address.get(&address).copied().unwrap_or(0);
        if table.open_count >= MAX_CONNECTIONS || open_from_address >= MAX_CONNECTIONS_PER_ADDRESS {
            return None;
        }

        let number = table.next_number;
        let eviction = Arc::<Eviction>::default();
        table.next_number += 1;
        table.open_count += 1;
        table.anonymous_count += 1;
        *table.open_by_address.entry(address).or_default() += 1;
        let slot = AnonymousSlot {
            since: Instant::now(),
            eviction: eviction.clone(),
        };
        table.slots.entry(address).or_default().insert(number, slot);
        Some(ConnectionPermit {
            address,
            number,
            eviction,
            limiter: self.clone(),
        })
    }
}

impl ConnectionPermit {
    /// Records that the connection showed valid credentials. No other connection displaces it from
    /// now on.
    pub fn mark_authenticated(&self) {
        let mut table = self.limiter.0.lock();
        if table.free_slot(self.address, self.number).is_some() {
            if table.authentication_times.len() == BURST_CONNECTIONS {
                table.authentication_times.pop_front();
            }
            table.authentication_times.push_back(Instant::now());
        }
    }

    /// Whether the connection lost its slot. If that happens later, `task` is woken.
    pub fn is_evicted(&self, task: &Waker) -> bool {
        self.eviction.task.register(task);
        self.eviction.happened.load(Ordering::Acquire)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut table = self.limiter.0.lock();
        table.free_slot(self.address, self.number);
        table.open_count -= 1;
        if let Some(count) = table.open_by_address.remove(&self.address)
            && count > 1
        {
            table.open_by_address.insert(self.address, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_keep_their_places_while_many_succeed() {
        let limiter = ConnectionLimiter::default();
        let agents: Vec<ConnectionPermit> = (0..MAX_ANONYMOUS_CONNECTIONS + BURST_CONNECTIONS)
            .map(|_| limiter.register([10, 0, 0, 1].into()).unwrap())
            .collect();
        tokio::time::advance(MIN_AGE_FOR_EVICTION).await;
        agents[..BURST_CONNECTIONS]
            .iter()
            .for_each(ConnectionPermit::mark_authenticated);

        // All slots are taken and old enough, but the burst of authentications protects them.
        assert!(!limiter.make_room());

        // Once the burst is over, the limiter evicts again.
        tokio::time::advance(BURST_WINDOW).await;
        assert!(limiter.make_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_displaces_only_its_own_anonymous_connections() {
        let limiter = ConnectionLimiter::default();
        let register = |host: u8| limiter.register([10, 0, 0, host].into()).unwrap();
        let other_host = register(1);
        let authenticated = register(2);
        authenticated.mark_authenticated();
        let flood: Vec<ConnectionPermit> = (1..MAX_ANONYMOUS_CONNECTIONS)
            .map(|_| register(2))
            .collect();
        assert!(!limiter.make_room(), "all are too young");

        // The first call evicts a connection. The second finds that slot free, and evicts none.
        tokio::time::advance(MIN_AGE_FOR_EVICTION).await;
        assert!(limiter.make_room());
        assert!(limiter.make_room());
        assert!(!other_host.is_evicted(Waker::noop()));
        assert!(!authenticated.is_evicted(Waker::noop()));
        assert!(flood[0].is_evicted(Waker::noop()));
        assert!(!flood[1].is_evicted(Waker::noop()));

        drop((other_host, authenticated, flood));
        let table = limiter.0.lock();
        assert_eq!(table.open_count, 0);
        assert_eq!(table.anonymous_count, 0);
        assert_eq!(table.open_by_address.len(), 0);
        assert_eq!(table.slots.len(), 0);
    }
}
