//! Generates Nexmark events as CSV files. The same seed and counts produce the same bytes.
//!
//! It follows the Nexmark generator (Apache Beam's, as `nexmark/nexmark` runs it on Flink). Of every 50
//! events, 1 is a person, 3 are auctions and 46 are bids. Half of the bids go to the hot auction, three
//! quarters come from the hot bidder, and half use one of four hot channels. Three quarters of the auctions
//! belong to the hot seller.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

/// Event time of the first event: 2015-07-15 00:00:00 UTC, epoch milliseconds.
const BASE_TIME_MS: u64 = 1_436_918_400_000;
const FIRST_ID: u64 = 1000;
const PERSONS_PER_EPOCH: u64 = 1;
const AUCTIONS_PER_EPOCH: u64 = 3;
/// An epoch is one cycle of the event pattern: 1 person, 3 auctions and 46 bids.
const EVENTS_PER_EPOCH: u64 = 50;
const ACTIVE_PEOPLE: u64 = 1000;
const IN_FLIGHT_AUCTIONS: u64 = 100;
const ROWS_PER_FILE: u64 = 1_000_000;
const HOT_CHANNELS: [&str; 4] = ["Google", "Facebook", "Baidu", "Apple"];
const FIRST_NAMES: [&str; 8] = ["Ana", "Ben", "Chen", "Dina", "Emil", "Fatima", "Greta", "Hugo"];
const LAST_NAMES: [&str; 8] = ["Abel", "Brown", "Costa", "Diaz", "Evans", "Fischer", "Gupta", "Horn"];
const CITIES: [&str; 6] = ["Phoenix", "Los Angeles", "Boise", "Portland", "Seattle", "Cheyenne"];
const STATES: [&str; 6] = ["AZ", "CA", "ID", "OR", "WA", "WY"];

/// The xorshift64* random number generator. See Vigna, "An experimental exploration of Marsaglia's xorshift
/// generators, scrambled" (2016).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }

    fn push_letters(&mut self, count: u64, into: &mut Vec<u8>) {
        for _ in 0..count {
            into.push(b'a' + self.below(26) as u8);
        }
    }
}

/// The kind of an event. Each kind has its own table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Person,
    Auction,
    Bid,
}

impl Kind {
    pub(crate) const ALL: [Kind; 3] = [Kind::Person, Kind::Auction, Kind::Bid];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Person => "person",
            Self::Auction => "auction",
            Self::Bid => "bid",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    fn for_event(event: u64) -> Self {
        match event % EVENTS_PER_EPOCH {
            0 => Self::Person,
            position if position < PERSONS_PER_EPOCH + AUCTIONS_PER_EPOCH => Self::Auction,
            _ => Self::Bid,
        }
    }

    /// The number of events of this kind in a stream with `bids` bids.
    pub(crate) fn row_count(self, bids: u64) -> u64 {
        let epochs = bids.div_ceil(EVENTS_PER_EPOCH - PERSONS_PER_EPOCH - AUCTIONS_PER_EPOCH);
        match self {
            Self::Person => epochs * PERSONS_PER_EPOCH,
            Self::Auction => epochs * AUCTIONS_PER_EPOCH,
            Self::Bid => bids,
        }
    }
}

/// Generates the events of one kind, for a stream with a given number of bids.
pub(crate) struct EventGenerator {
    kind: Kind,
    row_count: u64,
    events_per_second: u64,
    random: Random,
}

impl EventGenerator {
    pub(crate) fn new(kind: Kind, bids: u64, events_per_second: u64, seed: u64) -> Self {
        let random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
        Self { kind, row_count: kind.row_count(bids), events_per_second, random }
    }

    /// Writes the events to CSV files in `directory`, and returns their size in bytes.
    pub(crate) fn write(mut self, directory: &Path) -> std::io::Result<u64> {
        std::fs::create_dir_all(directory)?;
        let mut bytes = 0;
        let mut row = Vec::with_capacity(1024);
        let mut event = 0;
        let mut written = 0;
        while written < self.row_count {
            let path = directory.join(format!("{}-{:04}.csv", self.kind.name(), written / ROWS_PER_FILE));
            let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
            let end = self.row_count.min(written + ROWS_PER_FILE);
            while written < end {
                if Kind::for_event(event) == self.kind {
                    row.clear();
                    self.write_row(event, &mut row)?;
                    file.write_all(&row)?;
                    bytes += row.len() as u64;
                    written += 1;
                }
                event += 1;
            }
            file.flush()?;
        }
        Ok(bytes)
    }

    fn write_row(&mut self, event: u64, row: &mut Vec<u8>) -> std::io::Result<()> {
        match self.kind {
            Kind::Person => self.write_person(event, row),
            Kind::Auction => self.write_auction(event, row),
            Kind::Bid => self.write_bid(event, row),
        }
    }

    fn write_person(&mut self, event: u64, row: &mut Vec<u8>) -> std::io::Result<()> {
        let random = &mut self.random;
        let mut pick = |names: &[&'static str]| names[random.below(names.len() as u64) as usize];
        let first = pick(&FIRST_NAMES);
        let last = pick(&LAST_NAMES);
        let city = pick(&CITIES);
        let state = pick(&STATES);

        write!(row, "{},{first} {last},", FIRST_ID + event / EVENTS_PER_EPOCH)?;
        random.push_letters(7, row);
        row.push(b'@');
        random.push_letters(5, row);
        row.extend_from_slice(b".com,");
        for group in 0..4 {
            write!(row, "{}{:04}", if group > 0 { " " } else { "" }, random.below(10_000))?;
        }

        write!(row, ",{city},{state},")?;
        write_time(event, self.events_per_second, row)?;
        random.push_letters(100, row);
        row.push(b'\n');
        Ok(())
    }

    fn write_auction(&mut self, event: u64, row: &mut Vec<u8>) -> std::io::Result<()> {
        let random = &mut self.random;
        let epoch = event / EVENTS_PER_EPOCH;
        write!(
            row,
            "{},",
            FIRST_ID + epoch * AUCTIONS_PER_EPOCH + event % EVENTS_PER_EPOCH - PERSONS_PER_EPOCH
        )?;
        random.push_letters(10, row);
        row.push(b',');
        random.push_letters(50, row);

        let initial = random_price(random);
        write!(row, ",{initial},{},", initial + random_price(random))?;
        write_time(event, self.events_per_second, row)?;
        // An auction stays open for up to twice the time in which IN_FLIGHT_AUCTIONS further auctions start.
        let open_event_count = random.below(2 * IN_FLIGHT_AUCTIONS * EVENTS_PER_EPOCH / AUCTIONS_PER_EPOCH);
        write_time(event + open_event_count, self.events_per_second, row)?;

        let seller = if random.below(4) > 0 { epoch / 100 * 100 } else { active_person(epoch, random) };
        write!(row, "{},{},", FIRST_ID + seller, 10 + random.below(5))?;
        random.push_letters(250, row);
        row.push(b'\n');
        Ok(())
    }

    fn write_bid(&mut self, event: u64, row: &mut Vec<u8>) -> std::io::Result<()> {
        let random = &mut self.random;
        let epoch = event / EVENTS_PER_EPOCH;
        let last_auction = epoch * AUCTIONS_PER_EPOCH + AUCTIONS_PER_EPOCH - 1;
        let auction = if random.below(2) > 0 {
            last_auction / 100 * 100
        } else {
            let oldest = last_auction.saturating_sub(IN_FLIGHT_AUCTIONS);
            oldest + random.below(last_auction - oldest + 1)
        };

        let bidder = if random.below(4) > 0 { epoch / 100 * 100 + 1 } else { active_person(epoch, random) };
        write!(row, "{},{},{},", FIRST_ID + auction, FIRST_ID + bidder, random_price(random))?;

        let channel = if random.below(2) > 0 {
            let hot = random.below(4);
            row.extend_from_slice(HOT_CHANNELS[hot as usize].as_bytes());
            hot
        } else {
            let channel = random.below(10_000);
            write!(row, "channel-{channel}")?;
            channel
        };

        row.extend_from_slice(b",https://www.nexmark.com/");
        let mut url_random = Random(channel * 77 + 12345);
        for _ in 0..3 {
            url_random.push_letters(5, row);
            row.push(b'/');
        }
        write!(row, "item.htm?query=1&channel_id={},", url_random.below(1 << 30))?;

        write_time(event, self.events_per_second, row)?;
        let length = 4 + random.below(12);
        random.push_letters(length, row);
        row.push(b'\n');
        Ok(())
    }
}

fn write_time(event: u64, events_per_second: u64, row: &mut Vec<u8>) -> std::io::Result<()> {
    let ms = BASE_TIME_MS + event * 1000 / events_per_second;
    let time = chrono::DateTime::from_timestamp_millis(ms as i64).unwrap_or_default();
    write!(row, "{},", time.format("%Y-%m-%d %H:%M:%S%.3f"))
}

/// A random price, log-uniform between 100 and 10^8 cents.
fn random_price(random: &mut Random) -> u64 {
    (10f64.powf(random.below(1_000_000) as f64 / 1_000_000.0 * 6.0) * 100.0) as u64
}

/// The zero-based number of a random, recently active person.
fn active_person(epoch: u64, random: &mut Random) -> u64 {
    let active = (epoch + 1).min(ACTIVE_PEOPLE);
    epoch + 1 - active + random.below(active)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generated_text(kind: Kind) -> String {
        let directory = tempfile::tempdir().expect("temp dir");
        let bytes = EventGenerator::new(kind, 5000, 10_000, 42)
            .write(directory.path())
            .expect("write should succeed");
        let name = format!("{}-0000.csv", kind.name());
        let text = std::fs::read_to_string(directory.path().join(name)).expect("file should be readable");
        assert_eq!(text.len() as u64, bytes);
        text
    }

    #[test]
    fn generated_bids_are_deterministic_and_ordered_by_time() {
        let text = self::generated_text(Kind::Bid);
        assert_eq!(text, self::generated_text(Kind::Bid));
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split(',').collect()).collect();
        assert_eq!(rows.len(), 5000);
        assert!(rows.iter().all(|row| row.len() == 7));
        assert!(rows.is_sorted_by_key(|row| row[5]));
        assert_eq!(rows[4999][5], "2015-07-15 00:00:00.543");
        let hot = rows.iter().filter(|row| row[1].ends_with("01")).count();
        assert!((3600..3900).contains(&hot), "three bids in four come from a hot bidder: {hot}");
    }

    #[test]
    fn bids_reference_existing_auctions_and_auctions_existing_persons() {
        let column = |text: &str, index: usize| -> Vec<String> {
            text.lines()
                .map(|line| line.split(',').nth(index).expect("column should be present").to_owned())
                .collect()
        };
        let persons = generated_text(Kind::Person);
        let auctions = generated_text(Kind::Auction);
        let bids = generated_text(Kind::Bid);
        assert_eq!(persons.lines().count() as u64, Kind::Person.row_count(5000));
        assert_eq!(auctions.lines().count() as u64, Kind::Auction.row_count(5000));
        let person = column(&persons, 0);
        let auction = column(&auctions, 0);
        assert!(column(&auctions, 7).iter().all(|seller| person.contains(seller)));
        assert!(column(&bids, 0).iter().all(|bid| auction.contains(bid)));
    }
}
