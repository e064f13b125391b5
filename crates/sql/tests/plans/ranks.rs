//! Ranks follow the SQL standard in every destination.

use std::sync::Arc;

use super::cases::Case;
use super::run::{Destination, plan, run};

const TABLE: &str = "CREATE TABLE ride (id INT, city STRING, bike STRING, mins INT, fee DECIMAL(6, 2), \
    ts TIMESTAMP(3), WATERMARK FOR ts AS ts - INTERVAL '1' DAY) \
    WITH ('connector' = 'filesystem', 'path' = 'data/ride.csv', 'format' = 'csv', 'csv.null-literal' = '');";

#[test]
fn bounded_select_ranks_as_batch_mode_does() {
    for query in [
        "SELECT id, DENSE_RANK() OVER (ORDER BY city), RANK() OVER (PARTITION BY city ORDER BY bike) FROM ride",
        "SELECT id, RANK() OVER w, SUM(mins) OVER w FROM ride WINDOW w AS (ORDER BY city)",
        "SELECT bike, RANK() OVER (ORDER BY n) FROM (SELECT bike, COUNT(*) / 3 n FROM ride GROUP BY bike)",
        "SELECT r, COUNT(*) FROM (SELECT DENSE_RANK() OVER (ORDER BY city) r FROM ride) GROUP BY r",
        "SELECT id, r FROM (SELECT *, RANK() OVER (ORDER BY city) r FROM ride) WHERE r <= 3",
        "SELECT id, ROW_NUMBER() OVER (ORDER BY city DESC, id) FROM ride",
    ] {
        let batch = Case::new(&format!("{TABLE} SET 'execution.runtime-mode' = 'batch'"), query);
        let expected = run(&batch, Destination::Sink, 1).unwrap();
        let case = Case::new(TABLE, query);

        for (destination, parallelism) in [(Destination::Table, 1), (Destination::Changelog, 3)] {
            let result = run(&case, destination, parallelism).unwrap();
            assert_eq!(result.rows(), expected.rows(), "{query}");
            assert!(!result.warns_of_ranks(), "{query}");
        }
        let sink = run(&case, Destination::Sink, 1).unwrap();
        assert_eq!(sink.warns_of_ranks(), sink.rows() != expected.rows(), "{query}");
    }
}

#[test]
fn rank_by_event_time_is_standard_in_a_table_and_in_a_changelog() {
    let case =
        Case::new(TABLE, "SELECT r FROM (SELECT id, RANK() OVER (ORDER BY ts) r FROM ride) WHERE id = 12");
    assert_eq!(run(&case, Destination::Table, 1).unwrap().rows(), ["14"]);

    let changelog = run(&case, Destination::Changelog, 1).unwrap();
    assert_eq!(changelog.rows(), ["14"]);
    assert!(!changelog.warns_of_ranks());
}

#[test]
fn unbounded_rank_needs_no_warning() {
    let table = "CREATE TABLE t (score INT) WITH ('connector' = 'datagen')";
    let query = "SELECT RANK() OVER (ORDER BY score) FROM t";
    for query in [query.to_owned(), format!("POSTGRES '{query}'")] {
        let case = Case::new(table, &query);
        let mut session = case.session(1).unwrap();
        plan(&case, &mut session, Destination::Table, Arc::default()).unwrap();
        assert!(!session.take_warnings().concat().contains("For standard ranks"), "{query}");
    }
}
