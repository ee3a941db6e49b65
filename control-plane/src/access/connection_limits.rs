//! Limits the connections of a listener.
//!
//! A connection is anonymous until it shows valid credentials. Anonymous connections share a fixed number of slots. A new one
//! takes the slot of the oldest one from the address that has the most, so a flood closes its own connections first.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::time::Instant;

/// Most connections. The largest supported cluster has 10,000 agents with up to three each.
const CONNECTIONS: usize = 65_536;
/// Most connections from one address, so that a single machine cannot take all. Thousands of agents may share the address of a
/// gateway.
const FROM_ONE_ADDRESS: usize = CONNECTIONS / 2;
/// Most anonymous connections. This bounds the memory that callers without credentials can occupy.
pub const ANONYMOUS: usize = 1_024;
/// How long an anonymous connection keeps its place for certain: enough for a handshake between continents. During a flood, a
/// listener accepts [`ANONYMOUS`] connections in this time.
const GRACE: Duration = Duration::from_millis(400);
/// While this many connections show credentials within this time, agents are reconnecting, and the slots become free by
/// themselves. To close handshakes then would waste the work on them.
const RUSH: (usize, Duration) = (32, Duration::from_millis(500));

#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionLimiter(Arc<Mutex<ConnectionTable>>);

#[derive(Debug, Default)]
struct ConnectionTable {
    /// The number of the next connection.
    next: u64,
    open: usize,
    open_from: BTreeMap<IpAddr, usize>,
    anonymous: usize,
    /// By address and number, so the oldest connection of an address comes first.
    places: BTreeMap<IpAddr, BTreeMap<u64, AnonymousSlot>>,
    /// When the latest connections showed credentials, oldest first.
    recognised: VecDeque<Instant>,
}

#[derive(Debug)]
struct AnonymousSlot {
    since: Instant,
    eviction: Arc<Eviction>,
}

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
    fn is_rush(&self) -> bool {
        self.recognised.len() == RUSH.0
            && self
                .recognised
                .front()
                .is_some_and(|at| at.elapsed() < RUSH.1)
    }

    fn vacate(&mut self, address: IpAddr, number: u64) -> Option<AnonymousSlot> {
        let places = self.places.get_mut(&address)?;
        let place = places.remove(&number)?;
        if places.is_empty() {
            self.places.remove(&address);
        }
        self.anonymous -= 1;
        Some(place)
    }
}

impl ConnectionLimiter {
    fn book(&self) -> MutexGuard<'_, ConnectionTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frees a place if all are taken. Returns whether there is one now.
    pub fn make_room(&self) -> bool {
        let has_room = self.book().anonymous < ANONYMOUS;
        has_room || self.evict()
    }

    /// Closes one anonymous connection, unless it is too young or there is a [`RUSH`]. Returns whether it did.
    pub fn evict(&self) -> bool {
        let mut book = self.book();
        let oldest = book.places.iter().filter_map(|(address, places)| {
            let (number, place) = places.first_key_value()?;
            Some((
                std::cmp::Reverse(places.len()),
                *number,
                *address,
                place.since,
            ))
        });
        let chosen = oldest
            .min()
            .filter(|(.., since)| since.elapsed() >= GRACE && !book.is_rush());
        let Some(place) = chosen.and_then(|(_, number, address, _)| book.vacate(address, number))
        else {
            return false;
        };
        place.eviction.happened.store(true, Ordering::Release);
        place.eviction.task.wake();
        true
    }

    /// Registers a new, anonymous connection; `None` if there are too many connections.
    pub fn enter(&self, address: IpAddr) -> Option<ConnectionPermit> {
        let mut book = self.book();
        if book.open >= CONNECTIONS || book.open_from.get(&address) >= Some(&FROM_ONE_ADDRESS) {
            return None;
        }
        let number = book.next;
        let eviction = Arc::<Eviction>::default();
        book.next += 1;
        book.open += 1;
        book.anonymous += 1;
        *book.open_from.entry(address).or_default() += 1;
        let place = AnonymousSlot {
            since: Instant::now(),
            eviction: eviction.clone(),
        };
        book.places
            .entry(address)
            .or_default()
            .insert(number, place);
        Some(ConnectionPermit {
            address,
            number,
            eviction,
            limiter: self.clone(),
        })
    }
}

impl ConnectionPermit {
    /// Records that the connection showed valid credentials. No other connection displaces it from now on.
    pub fn recognise(&self) {
        let mut book = self.limiter.book();
        if book.vacate(self.address, self.number).is_some() {
            if book.recognised.len() == RUSH.0 {
                book.recognised.pop_front();
            }
            book.recognised.push_back(Instant::now());
        }
    }

    /// Whether the connection lost its place. If that happens later, `task` is woken.
    pub fn is_evicted(&self, task: &Waker) -> bool {
        self.eviction.task.register(task);
        self.eviction.happened.load(Ordering::Acquire)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut book = self.limiter.book();
        book.vacate(self.address, self.number);
        book.open -= 1;
        if let Some(left @ 1..) = book.open_from.remove(&self.address).map(|count| count - 1) {
            book.open_from.insert(self.address, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_keep_their_places_while_many_succeed() {
        let limiter = ConnectionLimiter::default();
        let enter = |_| limiter.enter([10, 0, 0, 1].into()).unwrap();
        let agents: Vec<ConnectionPermit> = (0..ANONYMOUS + RUSH.0).map(enter).collect();
        tokio::time::advance(GRACE).await;
        agents[..RUSH.0]
            .iter()
            .for_each(ConnectionPermit::recognise);
        assert!(!limiter.make_room());
        tokio::time::advance(RUSH.1).await;
        assert!(limiter.make_room());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_displaces_only_its_own_anonymous_connections() {
        let limiter = ConnectionLimiter::default();
        let enter = |host: u8| limiter.enter([10, 0, 0, host].into()).unwrap();
        let elsewhere = enter(1);
        let known = enter(2);
        known.recognise();
        let flood: Vec<ConnectionPermit> = (1..ANONYMOUS).map(|_| enter(2)).collect();
        assert!(!limiter.make_room(), "all are too young");
        tokio::time::advance(GRACE).await;
        assert!(limiter.make_room());
        assert!(limiter.make_room());
        let evicted = [&elsewhere, &known, &flood[0], &flood[1]]
            .map(|connection| connection.is_evicted(Waker::noop()));
        assert_eq!(evicted, [false, false, true, false]);

        drop((elsewhere, known, flood));
        let book = limiter.book();
        assert_eq!(
            (
                book.open,
                book.anonymous,
                book.open_from.len(),
                book.places.len()
            ),
            (0, 0, 0, 0)
        );
    }
}
