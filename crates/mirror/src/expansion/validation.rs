//! Validates the options that a pipeline passes on to its connectors, by planning the copy of a sample table.

use super::plan;
use super::script::{Scan, Script};
use super::target::targets;
use crate::definition::{Definition, Options, SinkKind};
use crate::error::Result;
use crate::schema::{Column, SourceTable, TableId};
use crate::types::ColumnType;

/// Validates the options without connecting.
///
/// Fails with the connector's message, and the line of the option without which that message changes.
///
/// # Errors
/// If a connector rejects an option.
pub fn check_options(definition: &Definition) -> Result<()> {
    let Err(mut error) = plan_sample(definition.clone()) else { return Ok(()) };
    for (option, line) in definition.source.option_lines.iter().chain(&definition.sink.option_lines) {
        let mut reduced = definition.clone();
        reduced.source.options.remove(option);
        reduced.sink.options.remove(option);
        match plan_sample(reduced) {
            Ok(()) => {
                error.line = Some(*line);
                break;
            }
            Err(other) if other.message != error.message => error = error.at(*line),
            Err(_) => {}
        }
    }
    Err(error)
}

fn plan_sample(mut definition: Definition) -> Result<()> {
    definition.rules.routes.clear();
    definition.rules.transforms.clear();
    let tables = [SourceTable {
        id: TableId::new("any", "table"),
        columns: vec![Column { name: "id".to_owned(), column_type: ColumnType::Int }],
        key: vec!["id".to_owned()],
        ..SourceTable::default()
    }];

    let mut script = Script::new(&definition, "sample");
    for target in targets(&definition, &tables) {
        if definition.sink.kind == SinkKind::Paimon {
            // Only an existing table can be planned. The catalog validates the options when it creates one.
            script.add_with_sink(
                &target?,
                &Scan::default(),
                &Options::from([("connector".to_owned(), "blackhole".to_owned())]),
            );
        } else {
            script.add(&target?, &Scan::default());
        }
    }
    plan(&format!("SET 'execution.checkpointing.interval' = '1 s'; {}", script.into_statements().join(";")))
        .map(drop)
}
