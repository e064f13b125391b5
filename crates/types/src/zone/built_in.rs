//! Built-in time zone rules, for systems without time zone data.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex, PoisonError};

use chrono::{DateTime, Offset, TimeZone};
use chrono_tz::Tz;
use streamkeeper_text::calendar::days_from_civil;

use super::rules::Rules;
use crate::text::time::DAY_MS;

static CACHE: LazyLock<Mutex<HashMap<Tz, &'static Rules>>> = LazyLock::new(Mutex::default);

/// The rules of the named zone; `None` if it is unknown.
pub(super) fn rules(name: &str) -> Option<&'static Rules> {
    name.parse().ok().map(rules_of)
}

pub(super) fn rules_of(zone: Tz) -> &'static Rules {
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    cache.entry(zone).or_insert_with(|| Box::leak(Box::new(build_rules(zone))))
}

/// Finds the transitions from 1800 to 2100, the range of these rules. Scans day by day, because no two
/// transitions are within a day of each other.
fn build_rules(zone: Tz) -> Rules {
    let offset = |ms: i64| {
        let utc = DateTime::from_timestamp_millis(ms).unwrap_or_default().naive_utc();
        i64::from(zone.offset_from_utc_datetime(&utc).fix().local_minus_utc()) * 1000
    };
    let first = days_from_civil(1800, 1, 1);
    let mut last = offset(first * DAY_MS);
    let mut starts = vec![i64::MIN];
    let mut offsets = vec![last];
    for day in first..days_from_civil(2101, 1, 1) {
        let mut from = day * DAY_MS;
        let mut until = (day + 1) * DAY_MS;
        let next = offset(until);
        if next == last {
            continue;
        }
        while until - from > 1000 {
            let middle = (from + until) / 2000 * 1000;
            if offset(middle) == last { from = middle } else { until = middle }
        }
        starts.push(until);
        offsets.push(next);
        last = next;
    }
    Rules { name: zone.name().to_owned(), starts, offsets, repeats_from: i64::MAX }
}
