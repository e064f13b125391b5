//! The connection limit of a server: admission, and which connection is evicted when the server is full. It
//! is pure.
//!
//! Invariants: a connection whose request is being processed is never evicted. Among the others (idle,
//! sending slowly or reading slowly), the address with the most such connections loses the one that has kept
//! the server waiting longest. A client that opens many connections therefore evicts its own, and a new
//! connection is always admitted unless all are being processed.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The id of a connection.
pub(crate) type ConnectionNumber = u64;

#[derive(Debug)]
struct ConnectionSlot {
    client: IpAddr,
    /// Since when the client is waited for; `None`: it is being worked for.
    waits_since: Option<Instant>,
    /// When the first byte of a request came that has not come whole.
    begun: Option<Instant>,
    /// The head of a request has come, and its answer is not ready: what comes meanwhile begins no other one.
    is_asked: bool,
}

/// The connection slots of a server.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    limit: usize,
    /// How long the head of a request may take from its first byte on.
    patience: Duration,
    next: ConnectionNumber,
    taken: BTreeMap<ConnectionNumber, ConnectionSlot>,
}

/// The result of admitting a connection, including the connection to evict, if any.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Admission {
    pub(crate) number: ConnectionNumber,
    /// Who has to leave for it.
    pub(crate) gives_way: Option<ConnectionNumber>,
    /// All others are being worked for: there is one connection too many.
    pub(crate) is_crowded: bool,
}

impl ConnectionSlots {
    pub(crate) fn new(limit: usize, patience: Duration) -> Self {
        Self { limit, patience, next: 0, taken: BTreeMap::new() }
    }

    /// Somebody has connected. `None`: there are twice as many as there may be.
    pub(crate) fn enter(&mut self, client: IpAddr, now: Instant) -> Option<Admission> {
        let gives_way = if self.taken.len() < self.limit { None } else { self.first_to_go() };
        if let Some(number) = gives_way {
            self.taken.remove(&number);
        }
        if self.taken.len() >= 2 * self.limit {
            return None;
        }
        let is_crowded = self.taken.len() >= self.limit;
        let number = self.next;
        self.next += 1;
        self.taken
            .insert(number, ConnectionSlot { client, waits_since: Some(now), begun: None, is_asked: false });
        Some(Admission { number, gives_way, is_crowded })
    }

    fn first_to_go(&self) -> Option<ConnectionNumber> {
        let waiting = || {
            self.taken.iter().filter_map(|(number, place)| Some((*number, place.client, place.waits_since?)))
        };
        let mut of_client: HashMap<IpAddr, usize> = HashMap::new();
        waiting().for_each(|(_, client, _)| *of_client.entry(client).or_default() += 1);
        let most = of_client.values().max()?;
        let of_those = waiting().filter(|(_, client, _)| of_client.get(client) == Some(most));
        of_those.min_by_key(|(number, _, since)| (*since, *number)).map(|(number, ..)| number)
    }

    /// Bytes have come. They begin a request, unless one is on its way.
    pub(crate) fn hears(&mut self, number: ConnectionNumber, now: Instant) {
        if let Some(place) = self.taken.get_mut(&number).filter(|place| !place.is_asked) {
            place.begun.get_or_insert(now);
        }
    }

    /// The head of a request is there. If it `has_body`, the client is still waited for.
    pub(crate) fn asked(&mut self, number: ConnectionNumber, has_body: bool, now: Instant) {
        if let Some(place) = self.taken.get_mut(&number) {
            (place.begun, place.is_asked) = (None, true);
            place.waits_since = has_body.then_some(now);
        }
    }

    /// All of the request is there: it is worked for.
    pub(crate) fn works(&mut self, number: ConnectionNumber) {
        if let Some(place) = self.taken.get_mut(&number) {
            place.waits_since = None;
        }
    }

    /// The answer is ready: the client has to take it, and may then ask again.
    pub(crate) fn answered(&mut self, number: ConnectionNumber, now: Instant) {
        if let Some(place) = self.taken.get_mut(&number) {
            (place.waits_since, place.begun, place.is_asked) = (Some(now), None, false);
        }
    }

    /// It is gone.
    pub(crate) fn leave(&mut self, number: ConnectionNumber) {
        self.taken.remove(&number);
    }

    /// Those who take too long to say what they want.
    pub(crate) fn overdue(&self, now: Instant) -> Vec<ConnectionNumber> {
        let is_late = |begun: Instant| now.duration_since(begun) > self.patience;
        self.taken
            .iter()
            .filter(|(_, place)| place.begun.is_some_and(is_late))
            .map(|(number, _)| *number)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    #[test]
    fn who_has_most_connections_that_do_nothing_gives_way() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut places = ConnectionSlots::new(4, Duration::from_secs(10));
        let enter = |places: &mut ConnectionSlots, client, now| places.enter(client, now).expect("a place");
        // B has waited for the longest time, but with one connection.
        let of_b = enter(&mut places, B, at(0)).number;
        let of_a: Vec<ConnectionNumber> =
            (1..4).map(|second| enter(&mut places, A, at(second)).number).collect();
        // Who is worked for stays.
        places.asked(of_a[0], false, at(4));
        let new = enter(&mut places, B, at(5));
        assert_eq!((new.gives_way, new.is_crowded), (Some(of_a[1]), false));
        // Now B has two that wait, and A one.
        assert_eq!(enter(&mut places, A, at(6)).gives_way, Some(of_b));
        for number in places.taken.keys().copied().collect::<Vec<_>>() {
            places.works(number);
        }
        let late = enter(&mut places, A, at(7));
        assert_eq!((late.gives_way, late.is_crowded), (None, true));
        places.works(late.number);
        for second in 8..11 {
            let next = enter(&mut places, B, at(second));
            assert!(next.is_crowded);
            places.works(next.number);
        }
        assert_eq!(places.enter(B, at(11)), None, "the room is as crowded as it may be");
        (late.number..places.next).for_each(|number| places.leave(number));
        places.leave(of_a[0]);
        assert!(!enter(&mut places, A, at(12)).is_crowded, "there is room again");
    }

    #[test]
    fn a_head_that_comes_byte_by_byte_is_not_waited_for_without_end() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut places = ConnectionSlots::new(4, Duration::from_secs(10));
        let enter = |places: &mut ConnectionSlots, client, now| places.enter(client, now).expect("a place");
        let (slow, silent, quick) = (
            enter(&mut places, A, at(0)).number,
            enter(&mut places, A, at(0)).number,
            enter(&mut places, A, at(0)).number,
        );
        for second in 1..12 {
            places.hears(slow, at(second));
        }
        places.hears(quick, at(1));
        places.asked(quick, true, at(2));
        // Its body, or what it says while it is answered, is no head.
        places.hears(quick, at(3));
        places.works(quick);
        places.hears(quick, at(4));
        assert_eq!(places.overdue(at(11)), []);
        assert_eq!(places.overdue(at(12)), [slow]);
        assert_eq!(places.overdue(at(99)), [slow], "an answer may take its time");
        places.answered(quick, at(13));
        places.hears(quick, at(14));
        places.leave(slow);
        assert_eq!(places.overdue(at(24)), []);
        assert_eq!(places.overdue(at(25)), [quick]);
        assert!(places.taken.contains_key(&silent), "who says nothing may keep the connection");
    }
}
