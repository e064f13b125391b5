//! Assigns each operator its policy for [bad rows](streamkeeper_dataflow::api::bad_rows), and plans the task that
//! writes the dead-letter table.
//!
//! Invariant: the dead-letter table changes neither the uid nor the state of another operator, so a restore
//! can add or remove it at any plan version. The binder makes one exception, for the aggregates of bounded
//! subqueries.

use std::collections::BTreeSet;

use streamkeeper_connector_api::jar::HostedSinkRequest;
use streamkeeper_connector_api::table::SinkRequest;
use streamkeeper_connectors::table::create_sink;
use streamkeeper_dataflow::api::bad_rows::{
    BadRowPolicy, CopiedSource, DEAD_LETTER_COLUMNS, DEAD_LETTER_TABLE, Disposal, Stage,
};
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::snapshot::entry::StateSemantics;
use streamkeeper_sql_expr::expr::{ScalarExpr, cast};
use streamkeeper_sql_expr::spec::{CalcSpec, JoinSpec};
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::changelog::ChangelogMode;
use streamkeeper_sql_planner::plan::digest::{fingerprint, table_text};
use streamkeeper_sql_planner::plan::{Node, Plan, Table};
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::Lowering;
use crate::analysis::source_rows::{Copies, source_rows, suspect_columns};
use crate::physical::kind::OperatorKind;
use crate::physical::node::{NodeId, PhysicalNode, State};

/// The error for a table that cannot receive dead letters. It shows a definition that can.
pub(crate) fn dead_letter_table_error(name: &str, cause: &str) -> SqlError {
    let columns = DEAD_LETTER_COLUMNS.map(|(name, sql_type)| format!("{name} {sql_type}")).join(", ");
    let message = format!(
        "'{DEAD_LETTER_TABLE}' cannot be '{name}': {}. Declare a sink table with any of these columns: \
         CREATE TABLE {name} ({columns}) WITH ('connector' = 'filesystem', 'path' = 'dead-letters', 'format' = 'json')",
        cause.trim_end_matches('.')
    );
    SqlError::new(ErrorKind::Validation, message)
}

/// The stage at which an operator can skip a bad row.
fn stage(node: &PhysicalNode) -> Option<Stage> {
    use OperatorKind as K;

    match node.kind {
        _ if node.result_screen.is_some() || !node.input_screens.is_empty() => Some(Stage::Expression),
        K::Source => Some(Stage::Decode),
        K::Calc
        | K::Correlate
        | K::ExactRetractions
        | K::JoinKeys
        | K::Join
        | K::HashJoin
        | K::WindowJoin
        | K::IntervalJoin
        | K::TemporalJoin
        | K::LookupJoin
        | K::MlPredict
        | K::Match => Some(Stage::Expression),
        K::ConstraintEnforcer | K::Writer | K::Sink => Some(Stage::Sink),
        _ => None,
    }
}

/// The expression that computes a column of the dead-letter table from a batch of letters.
fn letter_column(Field { name, data_type }: &Field) -> Result<ScalarExpr, String> {
    let index = DEAD_LETTER_COLUMNS.iter().position(|(known, _)| known.eq_ignore_ascii_case(name));
    let index = index.ok_or_else(|| format!("a dead letter has no column `{name}`"))?;

    let kind = match (DEAD_LETTER_COLUMNS[index].1, &data_type.kind) {
        ("STRING", TypeKind::Varchar(_)) => DataType::string().kind,
        ("BYTES", TypeKind::Varbinary(_)) => TypeKind::Varbinary(MAX_LENGTH),
        ("TIMESTAMP_LTZ(3)", TypeKind::Timestamp(_) | TypeKind::TimestampLtz(_)) => TypeKind::TimestampLtz(3),
        (expected, _) => return Err(format!("its column `{name}` must have the type {expected}")),
    };
    let column = ScalarExpr::Column { index, name: name.clone(), data_type: kind.into() };
    cast(column, data_type.clone().with_nullable(true), false).map_err(|error| error.to_string())
}

/// A node and all nodes upstream of it, consumers first.
fn upstream_nodes(nodes: &[PhysicalNode], id: NodeId) -> Vec<NodeId> {
    let mut upstream = Vec::new();
    // Inputs precede their consumers, so each node is visited once.
    let mut pending = BTreeSet::from([id]);
    while let Some(id) = pending.pop_last() {
        upstream.push(id);
        pending.extend(nodes[id].inputs.iter().map(|edge| edge.from));
    }
    upstream
}

/// The sources of `table` upstream of a node.
fn upstream_sources(nodes: &[PhysicalNode], id: NodeId, table: &str) -> Vec<NodeId> {
    let mut sources = upstream_nodes(nodes, id);
    sources.retain(|id| nodes[*id].source_table.as_deref() == Some(table));
    sources
}

impl Lowering<'_> {
    /// Applies the job's policy to all operators. Call it after all sinks are planned.
    pub(super) fn plan_bad_rows(&mut self, is_query: bool) -> Result<(), SqlError> {
        let table = self.config.dead_letter_table.as_deref();
        self.assign_policies(match table {
            Some(_) => Disposal::DeadLetter,
            None if is_query => Disposal::Fail,
            None => Disposal::FailWithRemedy,
        });

        let has_producers = self.plan.nodes.iter().any(|node| stage(node).is_some());
        match table {
            Some(table) if has_producers => self.write_dead_letters(table),
            _ => Ok(()),
        }
    }

    fn assign_policies(&mut self, disposal: Disposal) {
        let sink_timeout = self.job_error_timeout();
        let mut upstream_tables: Vec<BTreeSet<String>> = Vec::new();
        for node in &mut self.plan.nodes {
            let of_inputs = node.inputs.iter().flat_map(|edge| &upstream_tables[edge.from]);
            let tables: BTreeSet<String> = of_inputs.chain(&node.source_table).cloned().collect();
            let source_tables = Vec::from_iter(tables.iter().cloned());
            upstream_tables.push(tables);

            let (stage, timeout, disposal) = match stage(node) {
                Some(Stage::Sink) if node.changelog_mode != ChangelogMode::INSERT_ONLY => {
                    (Stage::Sink, sink_timeout, disposal)
                }
                Some(stage) if node.result_screen.as_ref().is_some_and(|screen| screen.is_required) => {
                    (stage, node.error_timeout, Disposal::Fail)
                }
                Some(stage) => (stage, node.error_timeout, disposal),
                // A scalar subquery with several rows has no row to skip, and neither has ON CONFLICT DO ERROR.
                None if node.error_timeout.is_some() => {
                    (Stage::Expression, node.error_timeout, Disposal::Fail)
                }
                None => continue,
            };
            node.bad_row_policy = Some(BadRowPolicy {
                stage,
                timeout,
                disposal,
                source_tables,
                copied_sources: Vec::new(),
                inexact_columns: node.inexact_columns.clone(),
            });
        }
    }

    /// Makes the expressions on the aggregated rows of an output fail the job. The optimizer mixes those of a
    /// subquery with those of its outer query, so both do.
    pub(super) fn fail_on_aggregated_rows(&mut self, output: usize) {
        use OperatorKind as K;

        let nodes = &mut self.plan.nodes;
        let mut aggregated = BTreeSet::new();
        for id in upstream_nodes(nodes, self.plan.outputs[output].node).into_iter().rev() {
            let node = &mut nodes[id];
            let is_aggregate = matches!(
                node.kind,
                K::GroupAggregate | K::WindowAggregate | K::GlobalWindowAggregate | K::OverAggregate
            );
            let reads_aggregated = node.inputs.iter().any(|edge| aggregated.contains(&edge.from));
            if is_aggregate || reads_aggregated {
                aggregated.insert(id);
            }

            if let Some(policy) = &mut node.bad_row_policy
                && (reads_aggregated || node.result_screen.is_some())
                && policy.stage == Stage::Expression
            {
                policy.disposal = match policy.disposal {
                    Disposal::Fail | Disposal::FailWithRemedy => Disposal::Fail,
                    Disposal::DeadLetter | Disposal::FailForSubquery => Disposal::FailForSubquery,
                };
            }
        }
    }

    /// Records the source rows that these `columns` of the input of the operator `uid` copy. The operator can fail
    /// on `arguments`.
    pub(super) fn trace_rows(
        &mut self,
        uid: &str,
        input: &Plan,
        columns: impl IntoIterator<Item = usize>,
        arguments: &[usize],
    ) {
        if self.config.dead_letter_table.is_some() {
            let columns = columns.into_iter().filter(|column| *column < input.schema.len());
            let copies = columns.map(|column| (column, column)).collect();
            self.source_rows
                .entry(uid.to_owned())
                .or_default()
                .extend(source_rows(&[(input, copies)], arguments));
        }
    }

    /// Like [`Self::trace_rows`], for the pairs on which the condition of the join `plan` fails.
    pub(super) fn trace_pairs(&mut self, uid: &str, plan: &Plan, spec: &JoinSpec) {
        let (Node::Join { condition, .. }
        | Node::TemporalJoin { condition, .. }
        | Node::LookupJoin { condition, .. }) = &plan.node
        else {
            return;
        };
        if self.config.dead_letter_table.is_none() || spec.condition.is_none() {
            return;
        }

        let mut inputs: Vec<(&Plan, Copies)> = Vec::new();
        for (input, first) in plan.inputs().into_iter().zip([0, spec.left.len()]) {
            inputs.push((input, (0..input.schema.len()).zip(first..).collect()));
        }

        // The computed keys of the left input precede the right input.
        let left_width = inputs[0].0.schema.len();
        let mut arguments = suspect_columns(condition);
        for argument in arguments.iter_mut().filter(|argument| **argument >= left_width) {
            *argument += spec.left.len() - left_width;
        }
        self.source_rows.entry(uid.to_owned()).or_default().extend(source_rows(&inputs, &arguments));
    }

    /// Lets the traced operators and the sinks find the source positions of their bad rows. `queries` are in the
    /// order of the plan's outputs.
    pub(super) fn trace_copied_sources<'p>(&mut self, queries: impl Iterator<Item = &'p Plan>) {
        for (at, query) in queries.enumerate() {
            let nodes = &self.plan.nodes;
            let upstream = |node: &&PhysicalNode| node.inputs.first().map(|edge| &nodes[edge.from]);
            let path = std::iter::successors(Some(&nodes[self.plan.outputs[at].node]), upstream);
            let of_sink = path.filter(|node| stage(node) == Some(Stage::Sink)).map(|node| node.uid.clone());
            for uid in Vec::from_iter(of_sink) {
                self.trace_rows(&uid, query, 0..query.schema.len(), &[]);
            }
        }

        let nodes = &mut self.plan.nodes;
        for id in 0..nodes.len() {
            for row in self.source_rows.remove(&nodes[id].uid).unwrap_or_default() {
                for source in upstream_sources(nodes, id, &row.table) {
                    let uid = nodes[source].uid.clone();
                    let itself =
                        CopiedSource { uid, columns: Vec::new(), is_identifying: row.is_identifying };
                    if let Some(policy) = &mut nodes[id].bad_row_policy {
                        policy
                            .copied_sources
                            .push(CopiedSource { columns: row.columns.clone(), ..itself.clone() });
                    }
                    if let Some(policy) = &mut nodes[source].bad_row_policy {
                        policy.copied_sources = vec![itself];
                    }
                }
            }
        }
    }

    /// Adds the task that receives all dead letters. It has no policy, so a letter that it rejects fails the job.
    fn write_dead_letters(&mut self, table: &Table) -> Result<(), SqlError> {
        let name = &table.path[2];
        let mut nodes = vec![self.letter_projection(table)?];

        // The prefix separates the uids and the state from those of an INSERT into the same table.
        let specification = format!("dead letters {}", table_text(table));
        let uid = self.uid(OperatorKind::Sink, &specification, &[]);
        let request =
            SinkRequest { uid: uid.clone(), commit_interval: self.commit_interval, ..SinkRequest::default() };
        let created = match &table.jar {
            Some(jar) => {
                let request = HostedSinkRequest {
                    insert: request,
                    is_batch: self.config.batch,
                    parallelism: 1,
                    ..HostedSinkRequest::default()
                };
                jar.create_sink(&request).map(|hosted| hosted.table)
            }
            None => create_sink(&self.descriptor(table), &request),
        };
        let created = created.map_err(|error| dead_letter_table_error(name, &error.to_string()))?;

        if let Some(writers) = created.writers {
            let uid = self.uid(OperatorKind::Writer, &specification, &[]);
            let writer = OperatorNode::new(uid, format!("{name}[Writer]"), writers);
            nodes.push(PhysicalNode::connector(OperatorKind::Writer, writer));
        }

        let sink_id = fingerprint(&format!("dead letters {:?}", table.target()));
        let what = format!("Sink(table=[{}])", table.name());
        let semantics = StateSemantics { ids: vec![sink_id.clone()], what, ..StateSemantics::default() };
        let sink = streamkeeper_dataflow::api::sink::fenced_node(
            uid,
            format!("{name}[Sink]"),
            created.sink,
            created.fencing,
            None,
        );
        let mut sink =
            PhysicalNode::connector(OperatorKind::Sink, sink).described(&format!("table=[{}]", table.name()));
        if sink.has_committer() {
            sink.state = Some(State { semantics, sink: Some(sink_id.clone()), ..State::default() });
            self.plan.info.sinks.insert(sink_id);
        }
        nodes.push(sink);

        nodes.iter_mut().for_each(|node| node.pacing.is_order_insensitive = true);
        let mut stream = self.start(nodes.remove(0), 1);
        for node in nodes {
            stream = self.chain(stream, node);
        }
        self.plan.dead_letter_sink = Some(self.close(stream).last);
        Ok(())
    }

    fn letter_projection(&mut self, table: &Table) -> Result<PhysicalNode, SqlError> {
        let invalid = |cause: &str| dead_letter_table_error(&table.path[2], cause);
        let descriptor = self.descriptor(table);
        let is_id = |column: &usize| descriptor.columns[*column].name.eq_ignore_ascii_case("id");
        if !descriptor.primary_key.is_empty() && !descriptor.primary_key.iter().any(is_id) {
            return Err(invalid("its primary key lacks `id`, so dead letters would overwrite each other"));
        }

        let mut projection = Vec::new();
        for field in &table.physical {
            projection.push(self.compile(&letter_column(field).map_err(|cause| invalid(&cause))?)?);
        }
        let output = table.physical.clone();
        let spec =
            CalcSpec { live: None, filter: None, projection: Some(projection), output, changelog: false };

        let uid = self.uid(OperatorKind::DeadLetters, "", &[]);
        let columns: Vec<String> = table.physical.iter().map(|field| field.name.clone()).collect();
        let node = PhysicalNode::operator(OperatorKind::DeadLetters, uid, move |_| {
            Box::new(Calc::new(spec.clone()))
        })
        .described(&format!("select=[{}]", columns.join(", ")));
        Ok(PhysicalNode { columns, ..node })
    }
}
