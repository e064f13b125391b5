//! Tests the keys and retractions that the planner derives, and checks that actual changelogs conform to
//! them.

mod changelogs;
mod extremes;
mod plans;
mod stars;

use std::collections::BTreeMap;

use self::changelogs::choose;
use crate::join_support::Random;
use crate::script_support::{Scripts, debezium};

const COLUMNS: &str = "id INT, n INT, p AS PROCTIME(), PRIMARY KEY (id) NOT ENFORCED";

/// A row `(id, n)` before and after a change.
type Event = [Option<(i32, i32)>; 2];

/// Declares a CDC table with one file for each list of events. Its column `origin` is the name of that file.
fn cdc_table(scripts: &mut Scripts, name: &str, files: &[&[Event]]) {
    let directory = scripts.directory.path().join(name);
    std::fs::create_dir(&directory).unwrap();
    for (number, events) in files.iter().enumerate() {
        std::fs::write(directory.join(number.to_string()), debezium(events)).unwrap();
    }
    scripts.changes(&format!(
        "CREATE TABLE {name} (origin STRING METADATA FROM 'file.name' VIRTUAL, {COLUMNS})
         WITH ('connector' = 'filesystem', 'path' = '{name}', 'format' = 'debezium-json')"
    ));
}

/// Declares a CDC table with a random history in `changing`, and a table of its final rows in `settled`.
fn random_table(random: &mut Random, name: &str, changing: &mut Scripts, settled: &mut Scripts) {
    const EVENTS_PER_FILE: usize = 8;
    let mut rows: BTreeMap<i32, (i32, usize)> = BTreeMap::new();
    let mut events: Vec<Event> = Vec::new();
    for number in 0..90 {
        let id = random.below(12) as i32;
        let before = rows.remove(&id).map(|(n, _)| (id, n));
        let after = (before.is_none() || random.below(5) > 0).then(|| (id, random.below(6) as i32));
        rows.extend(after.map(|(id, n)| (id, (n, number / EVENTS_PER_FILE))));
        events.push([before, after]);
    }

    cdc_table(changing, name, &Vec::from_iter(events.chunks(EVENTS_PER_FILE)));
    let lines: Vec<String> = rows.iter().map(|(id, (n, file))| format!("{file},{id},{n}\n")).collect();
    settled.table(name, &format!("origin STRING, {COLUMNS}"), "csv", &lines.concat());
}

/// Returns two sessions with the tables `a`, `b` and `c`. The first has random CDC histories, and the second
/// has their final rows.
fn random_sessions(random: &mut Random) -> [Scripts; 2] {
    let mut settled = Scripts::new("SET 'execution.runtime-mode' = 'batch'");
    let mut changing =
        Scripts::new(&format!("SET 'parallelism.default' = '{}'", choose(random, &["1", "3"])));
    for name in ["a", "b", "c"] {
        random_table(random, name, &mut changing, &mut settled);
    }
    [changing, settled]
}

/// Rewrites the events of a CDC table: a delete has only the key, and every other update is a repeated insert.
fn remove_old_rows(scripts: &Scripts, name: &str) {
    for file in std::fs::read_dir(scripts.directory.path().join(name)).unwrap() {
        let path = file.unwrap().path();
        let mut text = String::new();
        for (number, event) in std::fs::read_to_string(&path).unwrap().lines().enumerate() {
            if let Some((key, _)) = event.split_once(r#","n""#).filter(|_| event.starts_with(r#"{"op":"d""#))
            {
                text += key;
                text += r#"},"after":null}"#;
            } else if number % 2 == 0 {
                text += &event.replace(r#""op":"u""#, r#""op":"c""#);
            } else {
                text += event;
            }
            text.push('\n');
        }
        std::fs::write(path, text).unwrap();
    }
}

/// The section of EXPLAIN that shows the keys.
fn explain_keys(scripts: &mut Scripts, statement: &str) -> String {
    let text = scripts.changes(&format!("EXPLAIN {statement}")).remove(0);
    let section = text.split("== Optimized Plan Keys ==\n").nth(1).unwrap_or_default();
    section.split("\n\n").next().unwrap().to_owned()
}
