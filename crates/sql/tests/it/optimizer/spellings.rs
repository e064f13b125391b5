//! Equivalent spellings of a query process about the same number of rows.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_start::launch::launch;

use super::{plan_job, star_schema_session};
use crate::join_support::Random;
use crate::script_support::Scripts;

const TABLES: [&str; 4] = ["sales", "customers", "products", "regions"];

/// The positions in [`TABLES`] of the tables that each key connects.
const KEYS: [([usize; 2], &str); 3] =
    [([0, 1], "buyer = customer"), ([0, 2], "item = product"), ([1, 3], "home = region")];

/// Each filter, written with IN and with OR.
const FILTERS: [[&str; 2]; 4] = [
    ["name IN ('r1', 'r2')", "(name = 'r1' OR name = 'r2')"],
    ["price IN (3, 4)", "(price = 3 OR price = 4)"],
    ["home IN (5, 6)", "(region = 5 OR region = 6)"],
    ["amount IN (1, 2) AND price = 1", "(amount = 1 AND price = 1 OR price = 1 AND amount = 2)"],
];

#[test]
fn equivalent_queries_process_similar_row_counts() {
    let mut scripts = star_schema_session();
    scripts.changes("CREATE TABLE nowhere (total INT) WITH ('connector' = 'blackhole')");
    for seed in streamkeeper_test_rounds::seeds(4, 200) {
        let mut random = Random(seed + 1);
        let mode = ["batch", "streaming"][random.below(2) as usize];
        let filter = FILTERS[seed as usize % FILTERS.len()];
        scripts.changes(&format!("SET 'execution.runtime-mode' = '{mode}'"));

        let mut counts = Vec::new();
        for _ in 0..6 {
            let filter = filter[random.below(2) as usize];
            let query = random_equivalent_query(&mut random, filter);
            counts.push((processed_rows(&mut scripts, &query), query));
        }
        counts.sort();
        assert!(counts[0].0 > 0 && counts[5].0 <= 3 * counts[0].0, "seed {seed}, {mode}: {counts:#?}");
    }
}

/// Lists the tables in a random order, with commas or JOIN, and may wrap the first ones in a subquery or a view.
fn random_equivalent_query(random: &mut Random, filter: &str) -> String {
    let mut order: Vec<usize> = (0..TABLES.len()).collect();
    (1..order.len()).for_each(|at| order.swap(at, random.below(at as u64 + 1) as usize));

    let mut with = String::new();
    let mut from = TABLES[order[0]].to_owned();
    let mut conditions = vec![filter];
    for (position, table) in order.iter().enumerate().skip(1) {
        let is_complete = |tables: &[usize; 2]| {
            tables.contains(table) && tables.iter().all(|at| order[..=position].contains(at))
        };
        let keys: Vec<&str> =
            KEYS.iter().filter(|(tables, _)| is_complete(tables)).map(|(_, key)| *key).collect();
        if keys.is_empty() || random.below(2) == 0 {
            from = format!("{from}, {}", TABLES[*table]);
            conditions.extend(keys);
        } else {
            from = format!("{from} JOIN {} ON {}", TABLES[*table], keys.join(" AND "));
        }

        match random.below(4) {
            0 => from = format!("(SELECT * FROM {from}) AS s{position}"),
            1 if with.is_empty() => {
                with = format!("WITH v AS (SELECT * FROM {})", std::mem::replace(&mut from, "v".into()))
            }
            _ => {}
        }
    }
    format!("{with} SELECT amount + price FROM {from} WHERE {}", conditions.join(" AND "))
}

/// Runs a query, and returns the total number of rows that its non-source tasks receive.
fn processed_rows(scripts: &mut Scripts, query: &str) -> u64 {
    let job = plan_job(scripts, &format!("INSERT INTO nowhere {query}"));
    let handle = launch(job.graph, "query", &scripts.session.config().job(), None, Arc::default()).unwrap();
    while !handle.is_done() {
        std::thread::sleep(Duration::from_millis(1));
    }

    let vertices = handle.vertices();
    handle.wait().unwrap();
    let subtasks = vertices.iter().filter(|vertex| !vertex.is_source).flat_map(|vertex| &vertex.subtasks);
    subtasks.map(|subtask| subtask.num_records_in.get()).sum()
}
