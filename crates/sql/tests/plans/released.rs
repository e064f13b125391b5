//! Checks that each released plan version still gives the graph, uids and state semantics that it gave in its
//! release. A difference would lose the state of running jobs.
//!
//! `cases/plans/released.txt` has a hash for each case and version. `UPDATE_EXPECT=1` adds the missing ones, and
//! never changes one. To see a difference, set `STREAMKEEPER_PLANS_DIR` in two commits, and compare the files.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::digest::fingerprint;
use streamkeeper_test_rounds::sample;

use super::cases::{Case, graph_of, pipeline_cases, recorded_cases};
use super::run::Changes;

const LAST_RELEASED_VERSION: usize = 5;

/// Describes everything in a graph that a checkpoint or another process depends on.
fn graph_text(graph: Result<JobGraph, SqlError>) -> String {
    let Ok(graph) = graph else { return "rejected\n".to_owned() };

    let mut text = format!("fingerprint {}\n", graph.fingerprint());
    for vertex in &graph.vertices {
        let inputs = Vec::from_iter(vertex.inputs().iter().map(|edge| (edge.from, edge.exchange)));
        let task = (&vertex.name, &vertex.operators, vertex.parallelism, vertex.reads_in_order);
        writeln!(text, "task {task:?} {inputs:?}").unwrap();
    }
    for (uid, semantics) in &graph.meanings {
        writeln!(text, "state {uid} {:?} {:?}", semantics.ids, semantics.functions.keys()).unwrap();
    }

    let info = graph.plan_info().unwrap();
    writeln!(text, "consumers {:?}", info.changelog_consumers).unwrap();
    writeln!(text, "sinks {:?} {:?} {}", info.sinks, info.sink_state, info.has_cdc_source).unwrap();
    for (uid, ids) in info.migrates_from.iter().filter(|(_, ids)| !ids.is_empty()) {
        writeln!(text, "migration {uid} {ids:?}").unwrap();
    }

    let pacing = graph.pacing().unwrap();
    for (uid, operator) in &pacing.operators {
        writeln!(text, "queue {uid} {}", operator.input_type).unwrap();
    }
    // The records below version 3 have aligned checkpoints. No state depends on that, so it is not enforced.
    let is_aligned = pacing.requires_alignment || info.record.version < 3;
    let flags = (pacing.may_be_slow, is_aligned, pacing.config_readers);
    writeln!(text, "pacing {flags:?} {:?}", pacing.order_insensitive).unwrap();
    text
}

/// The recorded streams lack ordered reads. These are local to a task, and affect neither its state nor the graph's
/// fingerprint, so all plan versions have them now.
fn without_ordered_reads(mut graph: JobGraph) -> JobGraph {
    let fingerprint = graph.fingerprint();
    for vertex in &mut graph.vertices {
        vertex.reads_in_order = false;
    }
    assert_eq!(graph.fingerprint(), fingerprint);
    graph
}

/// Describes the graphs of a case for each kind of destination.
fn plans_text(case: &Case, version: usize) -> String {
    let mut text = String::new();
    for parallelism in [1, 3] {
        let Ok(mut session) = case.session(parallelism) else { continue };
        session.fix_plan(PlanRecord::of_version(version as u32)).unwrap();

        text += &graph_text(graph_of(&mut session, &case.query));
        text += &graph_text(graph_of(&mut session, &format!("INSERT INTO sink {}", case.query)));
        text += &graph_text(case.stream(&session).map(|(graph, _)| without_ordered_reads(graph)));
        session.collect_final_rows_into(Arc::new(Changes::default()));
        text += &graph_text(graph_of(&mut session, &case.query));
    }

    if let Some(directory) = std::env::var_os("STREAMKEEPER_PLANS_DIR") {
        let name = format!("{}.{version}", case.name.replace('/', "."));
        std::fs::write(Path::new(&directory).join(name), &text).unwrap();
    }
    text
}

#[test]
fn released_plan_versions_keep_their_graphs_uids_and_state_semantics() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases/plans/released.txt");
    let mut recorded: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in std::fs::read_to_string(&path).unwrap().lines() {
        let mut words = line.split(' ').map(str::to_owned);
        recorded.insert(words.next().unwrap(), words.collect());
    }

    let mut cases = recorded_cases();
    cases.extend(pipeline_cases());
    let is_updating = std::env::var_os("UPDATE_EXPECT").is_some();
    if is_updating {
        cases.retain(|case| {
            recorded.get(&case.name).is_none_or(|hashes| hashes.len() <= LAST_RELEASED_VERSION)
        });
    } else {
        // A case that is newer than the last release has no record yet.
        cases.retain(|case| recorded.contains_key(&case.name));
        assert_eq!(cases.len(), recorded.len(), "a recorded case was removed or renamed");
        cases = sample(cases, 31);
    }

    let mut changed = Vec::new();
    for case in cases {
        let hashes = recorded.entry(case.name.clone()).or_default();
        for version in 0..=LAST_RELEASED_VERSION {
            let hash = fingerprint(&plans_text(&case, version))[..8].to_owned();
            match hashes.get(version) {
                Some(released) if *released == hash => {}
                None if is_updating => hashes.push(hash),
                _ => changed.push(format!("{} at version {version}", case.name)),
            }
        }
    }
    assert!(changed.is_empty(), "gate the change with a plan feature: {changed:#?}");

    if is_updating {
        let lines = recorded.iter().map(|(name, hashes)| format!("{name} {}\n", hashes.join(" ")));
        std::fs::write(path, lines.collect::<String>()).unwrap();
    }
}
