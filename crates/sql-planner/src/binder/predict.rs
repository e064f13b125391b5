//! Binds `ML_PREDICT(TABLE t, MODEL m, DESCRIPTOR(text), MAP['timeout', '1 min'])`. The result has the
//! table's columns followed by the model's output columns.

use sqlparser::ast::{self, FunctionArg, ObjectName, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_sql_expr::expr::types::is_string;
use streamkeeper_sql_expr::models::{MAX_CONCURRENCY, PredictOptions, Prediction};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser;

use super::Binder;
use super::window::{descriptor_column, ordered_arguments};
use crate::plan::{Column, Node, Plan, PlanRef};

const FUNCTION: &str = "ML_PREDICT";

impl Binder<'_> {
    pub(super) fn predict(&mut self, args: &[FunctionArg], span: Span) -> Result<Plan, SqlError> {
        let arguments = ordered_arguments(FUNCTION, &["INPUT", "MODEL", "ARGS", "CONFIG"], args)?;
        let usage = || {
            SqlError::validation(
                format!("{FUNCTION} expects the arguments TABLE t, MODEL m and DESCRIPTOR(column)"),
                span,
            )
        };
        let (input, partition) = self.table_argument(arguments[0].ok_or_else(usage)?, None, FUNCTION)?;
        let model = self.ctx.models.find(&arguments[1].and_then(model_name).ok_or_else(usage)?)?;
        let name = arguments[2].and_then(descriptor_column).ok_or_else(usage)?;
        if !partition.is_empty() {
            return Err(usage());
        }

        let invalid =
            |what: String| SqlError::validation(format!("The column '{}' {what}", name.value), name.span);
        let text = input.schema.iter().position(|column| column.name == name.value);
        let text = text.ok_or_else(|| invalid(format!("is not in the input table of {FUNCTION}")))?;
        let data_type = &input.schema[text].data_type;
        if !is_string(&data_type.kind) {
            return Err(invalid(format!(
                "is of type {data_type}, but model `{}` expects a STRING",
                model.name
            )));
        }

        let asking = arguments[3]
            .map_or(Ok(self.ctx.models.asking), |config| with_call_options(self.ctx.models.asking, config))?;
        let mut schema = input.schema.clone();
        for field in &model.output {
            // As in Flink, a duplicate name gets a numeric suffix.
            let mut names =
                std::iter::once(field.name.clone()).chain((0..).map(|at| format!("{}{at}", field.name)));
            let name = names.find(|name| schema.iter().all(|column| column.name != *name));
            schema.push(Column::new(name.unwrap_or_default(), field.data_type.clone()));
        }
        let node = Node::Predict { input: PlanRef::new(input), text, how: Prediction { model, asking } };
        Ok(Plan { node, schema })
    }
}

/// The name in `MODEL m`.
fn model_name(arg: &ast::Expr) -> Option<ObjectName> {
    let ast::Expr::Prefixed { prefix, value } = arg else { return None };
    let parts = match &**value {
        ast::Expr::Identifier(name) => vec![name.clone()],
        ast::Expr::CompoundIdentifier(parts) => parts.clone(),
        _ => return None,
    };
    prefix.value.eq_ignore_ascii_case("MODEL").then(|| ObjectName::from(parts))
}

/// Overrides the prediction options with the entries of a call's `MAP[…]` argument.
fn with_call_options(mut options: PredictOptions, config: &ast::Expr) -> Result<PredictOptions, SqlError> {
    let invalid = |message: String| SqlError::validation(message, config.span());
    let text = |element: &ast::Expr| match element {
        ast::Expr::Value(value) => value.value.clone().into_string(),
        _ => None,
    };
    let texts = parser::map_elements(config)
        .and_then(|elements| elements.iter().map(text).collect::<Option<Vec<_>>>());
    let texts = texts.filter(|texts| texts.len() % 2 == 0);
    let texts = texts.ok_or_else(|| {
        invalid(format!(
            "{FUNCTION} expects its options as MAP['key', 'value', …] with literal keys and values"
        ))
    })?;
    for entry in texts.as_chunks::<2>().0 {
        let key = entry[0].as_str();
        let value = entry[1].as_str();
        let is_one_of = |values: [&str; 2]| {
            values.iter().any(|allowed| allowed.eq_ignore_ascii_case(value)).then_some(())
        };
        let (accepted, expected) = match key {
            "max-concurrent-operations" => {
                let number = value.parse().ok().filter(|number| (1..=MAX_CONCURRENCY).contains(number));
                (number.map(|number| options.concurrency = number), format!("1 to {MAX_CONCURRENCY}"))
            }
            "timeout" => {
                let time = parse_duration(value).ok().filter(|time| !time.is_zero());
                (time.map(|time| options.timeout = time), "a duration, such as '30 s'".to_owned())
            }
            // These options have no effect: requests are always concurrent, and rows stay in order.
            "async" => (is_one_of(["true", "false"]), "'true' or 'false'".to_owned()),
            "output-mode" => {
                (is_one_of(["ORDERED", "ALLOW_UNORDERED"]), "ORDERED or ALLOW_UNORDERED".to_owned())
            }
            _ => {
                return Err(invalid(format!(
                    "Unknown {FUNCTION} option '{key}'; supported options are async, \
                     max-concurrent-operations, output-mode and timeout"
                )));
            }
        };
        accepted.ok_or_else(|| {
            invalid(format!("Invalid value '{value}' for {FUNCTION} option '{key}': expected {expected}"))
        })?;
    }
    Ok(options)
}
