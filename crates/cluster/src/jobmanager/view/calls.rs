//! Describes in words the long-running call that a task is in. Performs no I/O.

use streamkeeper_dataflow::monitoring::calls::{CallPurpose, LongRunningCall};

use super::VertexDescription;

/// A task's long-running call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallView {
    /// A description of the call, such as "writing to table x".
    pub what: String,
    /// The call's duration so far, in milliseconds.
    pub ms: u64,
    /// Whether the call waits for an external system to accept or respond, which should never take long.
    /// Reads are excluded: a large table may be slow to read.
    pub is_outside: bool,
}

impl CallView {
    /// Describes a call that was reported `report_age_ms` milliseconds ago.
    pub(crate) fn new(call: LongRunningCall, report_age_ms: u64, vertex: &VertexDescription) -> Self {
        let position = usize::from(call.operator);
        let name = vertex.chain.get(position).map_or(&*vertex.name, |operator| &*operator.name);
        let is_source = vertex.is_source && position == 0;
        let is_sink = vertex.is_sink && position + 1 == vertex.chain.len();

        // Recover the table name by stripping the suffix that the SQL planner appends.
        let table = name.strip_suffix("[Source]").or(name.strip_suffix("[Sink]"));
        let table = table.map_or_else(|| name.to_owned(), |table| format!("table {table}"));

        let what = match call.purpose {
            CallPurpose::Read if is_source => format!("reading from {table}"),
            CallPurpose::Commit if is_sink => format!("committing to {table}"),
            CallPurpose::Answer if is_sink => format!("waiting for {table} to accept more rows"),
            _ if is_sink => format!("writing to {table}"),
            CallPurpose::Answer => format!("waiting for a response in {name}"),
            CallPurpose::Checkpoint => format!("preparing a checkpoint in {name}"),
            CallPurpose::Commit => format!("committing in {name}"),
            CallPurpose::Read | CallPurpose::Rows | CallPurpose::Time => format!("computing {name}"),
        };

        let is_outside = is_sink || matches!(call.purpose, CallPurpose::Commit | CallPurpose::Answer);
        Self { what, ms: call.ms.saturating_add(report_age_ms), is_outside }
    }

    /// The description with the duration, such as "writing to table x for 60 s".
    pub(crate) fn sentence(&self) -> String {
        format!("{} for {} s", self.what, self.ms / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::super::OperatorDescription;
    use super::*;

    #[test]
    fn description_names_the_call_in_which_a_task_is_stuck() {
        let names = ["clicks[Source]", "Calc", "totals[Sink]"];
        let shape = VertexDescription {
            name: names.join(" -> "),
            is_source: true,
            is_sink: true,
            chain: names
                .map(|name| OperatorDescription { name: name.into(), ..OperatorDescription::default() })
                .into(),
            ..VertexDescription::default()
        };
        let describe_call = |operator, purpose| {
            CallView::new(LongRunningCall { operator, purpose, ms: 59_000 }, 1_500, &shape).sentence()
        };
        assert_eq!(describe_call(2, CallPurpose::Rows), "writing to table totals for 60 s");
        assert_eq!(describe_call(2, CallPurpose::Commit), "committing to table totals for 60 s");
        assert_eq!(describe_call(0, CallPurpose::Read), "reading from table clicks for 60 s");
        assert_eq!(describe_call(1, CallPurpose::Rows), "computing Calc for 60 s");
        assert_eq!(
            describe_call(9, CallPurpose::Rows),
            "computing clicks[Source] -> Calc -> totals[Sink] for 60 s"
        );
    }
}
