//! Declares the dead-letter table of a pipeline.

use streamkeeper_dataflow::api::bad_rows::{DEAD_LETTER_COLUMNS, DEAD_LETTER_TABLE};
use streamkeeper_sql_parser::parser::quote;

use crate::definition::Definition;

/// The name of a pipeline's dead-letter table. Its other tables have a dot or a space in their names.
pub const PIPELINE_DEAD_LETTER_TABLE: &str = "pipeline_dead_letters";

/// The statements that make the job write its bad rows as JSON files, if the pipeline has `dead-letters`.
pub(super) fn dead_letter_statements(definition: &Definition) -> Vec<String> {
    let Some(location) = &definition.rules.dead_letters else { return Vec::new() };
    let columns = DEAD_LETTER_COLUMNS.map(|(name, sql_type)| format!("  {name} {sql_type}")).join(",\n");
    let options = format!("'connector' = 'filesystem', 'path' = {}, 'format' = 'json'", quote(location));
    vec![
        format!("CREATE TEMPORARY TABLE {PIPELINE_DEAD_LETTER_TABLE} (\n{columns}\n) WITH ({options})"),
        format!("SET '{DEAD_LETTER_TABLE}' = '{PIPELINE_DEAD_LETTER_TABLE}'"),
    ]
}
