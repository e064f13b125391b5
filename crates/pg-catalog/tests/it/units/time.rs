//! Tests of `pg-catalog/src/time.rs`.

use streamkeeper_pg_catalog::time::{DAY_MICROS, SECOND_MICROS, instant_text, interval_text};

#[test]
fn instants_and_intervals_are_formatted_as_in_postgresql() {
    assert_eq!(instant_text(-1), "1999-12-31 23:59:59.999999+00");
    assert_eq!(instant_text(8_825 * DAY_MICROS + 10 * SECOND_MICROS), "2024-02-29 00:00:10+00");
    assert_eq!(instant_text(8_826 * DAY_MICROS + SECOND_MICROS / 2), "2024-03-01 00:00:00.5+00");
    assert_eq!(
        [DAY_MICROS, -90 * SECOND_MICROS, 2 * DAY_MICROS + 1_000].map(interval_text),
        ["1 day", "-00:01:30", "2 days 00:00:00.001"]
    );
}
