//! EXPLAIN lists exactly the operators and exchanges of the job.

use std::sync::Arc;

use expect_test::expect;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_test_rounds::sample;

use super::cases::{execute, graph_of, pipeline_cases, recorded_cases};
use super::run::Changes;

fn execution_plan(session: &mut Session, statement: &str) -> Option<String> {
    let StatementResult::Text(text) = execute(session, &format!("EXPLAIN {statement}")).ok()? else {
        panic!("EXPLAIN returns a text");
    };
    Some(text.split_once("== Optimized Execution Plan ==\n").unwrap().1.to_owned())
}

/// The names of the operators and exchanges in an execution plan, from the sink upwards.
fn explained_names(plan: &str) -> Vec<String> {
    let mut names = vec!["Sink".to_owned()];
    for line in plan.lines() {
        // Other lines continue a literal with a line break.
        let Some(line) = line.trim_start_matches([' ', ':', '+']).strip_prefix("- ") else { continue };
        names.push(match line.split_once('(').unwrap() {
            ("Exchange", rest) => rest.split(['[', ']']).nth(1).unwrap().replace("single", "rebalance"),
            ("TableSourceScan", _) => "Source".to_owned(),
            (name, _) => name.to_owned(),
        });
    }
    names
}

/// Appends the names that [`explained_names`] must return for a vertex and its inputs.
fn add_job_names(graph: &JobGraph, vertex: usize, visited: &mut Vec<usize>, names: &mut Vec<String>) {
    if visited.contains(&vertex) {
        return names.push("Reused".to_owned());
    }
    visited.push(vertex);

    for operator in graph.vertices[vertex].chain.iter().rev() {
        names.push(operator.name.rsplit('[').next().unwrap().trim_end_matches(']').to_owned());
    }
    for edge in graph.vertices[vertex].inputs() {
        // A shared reader is shown as an attribute of its scans.
        if graph.vertices[edge.from].name.ends_with("[Reader]") {
            visited.retain(|vertex| *vertex != edge.from);
            visited.push(edge.from);
            continue;
        }
        names.push(edge.exchange.to_lowercase());
        add_job_names(graph, edge.from, visited, names);
    }
}

fn check(session: &mut Session, statement: &str) {
    let explained = execution_plan(session, statement);
    let of_job = graph_of(session, statement).ok().map(|graph| {
        let mut names = Vec::new();
        let mut visited = Vec::new();
        add_job_names(&graph, graph.vertices.len() - 1, &mut visited, &mut names);
        assert_eq!(visited.len(), graph.vertices.len());
        names
    });
    assert_eq!(explained.as_deref().map(explained_names), of_job, "{statement}");
}

#[test]
fn execution_plan_has_the_operators_and_exchanges_of_the_job() {
    let mut cases = recorded_cases();
    cases.extend(pipeline_cases());
    for case in sample(cases, 37) {
        for parallelism in [1, 3] {
            let Ok(mut session) = case.session(parallelism) else { continue };
            check(&mut session, &case.query);
            check(&mut session, &format!("INSERT INTO sink {}", case.query));

            // A new session, because CREATE TABLE … AS runs only once in each.
            let mut session = case.session(parallelism).unwrap();
            session.collect_final_rows_into(Arc::new(Changes::default()));
            check(&mut session, &case.query);
        }
    }
}

#[test]
fn execution_plan_shows_added_operators_with_their_changelog_modes_and_ttls() {
    let case = pipeline_cases().into_iter().find(|case| case.name == "computed-key/ttl").unwrap();
    let statement = format!("CHANGELOG_MODE INSERT INTO sink {}", case.query);
    let plan = execution_plan(&mut case.session(2).unwrap(), &statement).unwrap();
    expect![[r#"
        Sink(table=[default_catalog.default_database.sink], changelogMode=[I,UA,D])
        +- WriteAhead(table=[default_catalog.default_database.sink], changelogMode=[I,UA,D])
           +- Upserts(changelogMode=[I,UA,D])
              +- SinkMaterializer(key=[k], stateTtl=[86400 s], changelogMode=[I,UB,UA,D])
                 +- Exchange(distribution=[hash[k]])
                    +- ConstraintEnforcer(changelogMode=[I,UB,UA,D])
                       +- Calc(select=[CAST(id AS BIGINT) AS k, CAST(v AS BIGINT) AS a, CAST(w AS BIGINT) AS b], changelogMode=[I,UB,UA,D])
                          +- Project(changelogMode=[I,UB,UA,D])
                             +- Join(joinType=[LeftOuterJoin], where=[((CAST(cid AS BIGINT) + 1:BIGINT) = CAST(id AS BIGINT))], select=[id, cid, v, id, w], stateTtl=[86400 s], changelogMode=[I,UB,UA,D])
                                :- Exchange(distribution=[hash[(CAST(cid AS BIGINT) + 1:BIGINT)]])
                                :  +- Calc(select=[*, (CAST(cid AS BIGINT) + 1:BIGINT)], changelogMode=[I,UB,UA,D])
                                :     +- ChangelogNormalize(key=[id], stateTtl=[86400 s], changelogMode=[I,UB,UA,D])
                                :        +- Exchange(distribution=[hash[id]])
                                :           +- TableSourceScan(table=[[default_catalog, default_database, o]], fields=[id, cid, v], changelogMode=[I,UB,UA,D])
                                +- Exchange(distribution=[hash[CAST(id AS BIGINT)]])
                                   +- Calc(select=[*, CAST(id AS BIGINT)], changelogMode=[I,UB,UA,D])
                                      +- ChangelogNormalize(key=[id], stateTtl=[86400 s], changelogMode=[I,UB,UA,D])
                                         +- Exchange(distribution=[hash[id]])
                                            +- TableSourceScan(table=[[default_catalog, default_database, c]], fields=[id, w], changelogMode=[I,UB,UA,D])"#]].assert_eq(&plan);
}
