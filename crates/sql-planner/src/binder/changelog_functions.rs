//! Binds the table functions `FROM_CHANGELOG(input => TABLE t, op => DESCRIPTOR(op), op_mapping => MAP['c,
//! r', 'INSERT', …])` and `TO_CHANGELOG`.

use sqlparser::ast::{self, FunctionArg, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_sql_expr::expr::types;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser;
use streamkeeper_types::row_kind::{DELETE, INSERT, UPDATE_AFTER, UPDATE_BEFORE};
use streamkeeper_types::schema::DataType;

use super::Binder;
use super::window::{descriptor_column, ordered_arguments};
use crate::plan::{Column, Node, Plan, PlanRef};

const ROW_KIND_NAMES: [(&str, i8); 4] = [
    ("INSERT", INSERT),
    ("UPDATE_BEFORE", UPDATE_BEFORE),
    ("UPDATE_AFTER", UPDATE_AFTER),
    ("DELETE", DELETE),
];

impl Binder<'_> {
    pub(super) fn changelog_function(
        &mut self,
        function: &str,
        args: &[FunctionArg],
        span: Span,
    ) -> Result<Plan, SqlError> {
        let is_from_changelog = function == "FROM_CHANGELOG";
        let invalid = |message: String| SqlError::validation(message, span);

        let arguments = ordered_arguments(function, &["INPUT", "OP", "OP_MAPPING"], args)?;
        let input = arguments[0].ok_or_else(|| invalid(format!("{function} needs the argument INPUT")))?;
        let (input, partition) = self.table_argument(input, None, function)?;
        if !partition.is_empty() {
            return Err(invalid(format!(
                "Only tables with set semantics may be partitioned; {function} does not accept \
                 PARTITION BY"
            )));
        }

        let op = match arguments[1] {
            None => "op".to_owned(),
            Some(op) => descriptor_column(op)
                .map(|name| name.value.clone())
                .ok_or_else(|| invalid(format!("{function} expects the op column as DESCRIPTOR(column)")))?,
        };
        let codes = match arguments[2] {
            None => ROW_KIND_NAMES.iter().map(|(name, kind)| ((*name).to_owned(), *kind)).collect(),
            Some(mapping) => self.op_mapping(mapping, is_from_changelog)?,
        };
        let maps_kind = |kind: i8| codes.iter().any(|(_, mapped)| *mapped == kind);
        let input_columns =
            input.schema.iter().map(|column| Column { window: None, ..column.clone().materialized() });
        let mut schema: Vec<Column> = input_columns.collect();
        let read = if is_from_changelog {
            let at = schema.iter().position(|column| column.name == op);
            let at = at.ok_or_else(|| {
                invalid(format!("The op column '{op}' does not exist in the input schema."))
            })?;
            if !types::is_string(&schema[at].data_type.kind) {
                return Err(invalid(format!(
                    "The op column '{op}' must be a STRING, not {}",
                    schema[at].data_type
                )));
            }
            if maps_kind(UPDATE_AFTER) && !maps_kind(UPDATE_BEFORE) {
                return Err(invalid(
                    "The 'op_mapping' must include UPDATE_BEFORE, because an update must retract the \
                     previous row"
                        .to_owned(),
                ));
            }
            schema.remove(at);
            Some(at)
        } else {
            if schema.iter().any(|column| column.name == op) {
                return Err(invalid(format!(
                    "Field names must be unique. Found duplicates: [{op}]; name the op column with op => DESCRIPTOR(name)"
                )));
            }
            schema.insert(0, Column::new(op, DataType::string().not_null()));
            None
        };
        Ok(Plan { node: Node::ChangeCodes { input: PlanRef::new(input), read, codes }, schema })
    }

    /// Parses `MAP['c, r', 'INSERT', …]`. It maps op codes to row kinds if `is_from_changelog` is set, and
    /// row kinds to op codes otherwise.
    fn op_mapping(
        &self,
        mapping: &ast::Expr,
        is_from_changelog: bool,
    ) -> Result<Vec<(String, i8)>, SqlError> {
        let invalid = |message: &str| SqlError::validation(message, mapping.span());
        let elements = parser::map_elements(mapping)
            .ok_or_else(|| invalid("op_mapping must have the form MAP['code', 'INSERT', …]"))?;
        let texts = elements.iter().map(|element| match element {
            ast::Expr::Value(value) => value.value.clone().into_string(),
            _ => None,
        });
        let texts: Vec<String> =
            texts.collect::<Option<_>>().ok_or_else(|| invalid("op_mapping accepts only string literals"))?;
        let kind = |name: &str| {
            let found = ROW_KIND_NAMES.iter().find(|(known, _)| *known == name);
            found.map(|(_, kind)| *kind).ok_or_else(|| {
                invalid(
                    "each row kind in op_mapping must be one of INSERT, UPDATE_BEFORE, UPDATE_AFTER, DELETE",
                )
            })
        };

        let mut codes = Vec::new();
        for entry in texts.as_chunks::<2>().0 {
            for key in entry[0].split(',').map(str::trim) {
                if !is_from_changelog && codes.iter().any(|(_, known)| kind(key) == Ok(*known)) {
                    return Err(invalid(&format!("Duplicate change operation: '{key}' in op_mapping")));
                }
                codes.push(if is_from_changelog {
                    (key.to_owned(), kind(&entry[1])?)
                } else {
                    (entry[1].clone(), kind(key)?)
                });
            }
        }
        Ok(codes)
    }
}
