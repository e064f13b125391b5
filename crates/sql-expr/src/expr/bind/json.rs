//! Binds the JSON functions and their clauses.
//!
//! Invariant: the bound call spells out the default of every behavior clause that the query omits.

use sqlparser::ast::{Expr as Ast, FunctionArg, FunctionArgExpr, FunctionArgumentList, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser;
use streamkeeper_types::schema::{DataType, TypeKind};

use super::{Binder, build};
use crate::expr::{ScalarExpr, cast, literal_null, literal_string};

/// The clauses of a JSON function call, such as RETURNING and ON ERROR.
struct Clauses {
    returning: Option<DataType>,
    wrapper: &'static str,
    /// The ON EMPTY behavior's keyword, and its value if that is DEFAULT. `on_error` has the same form.
    on_empty: (String, ScalarExpr),
    on_error: (String, ScalarExpr),
    on_null: Option<String>,
}

pub(super) fn is_json_function(name: &str) -> bool {
    matches!(name, "JSON_VALUE" | "JSON_QUERY" | "JSON_EXISTS" | "JSON_OBJECT" | "JSON_ARRAY")
}

/// Whether a value is already JSON text, which is embedded in an object or array without quoting.
pub fn is_json(value: &ScalarExpr) -> bool {
    matches!(value, ScalarExpr::Call { function: "JSON_OBJECT" | "JSON_ARRAY" | "JSON", .. })
}

pub(super) fn bind(
    binder: &Binder<'_>,
    name: &str,
    list: &FunctionArgumentList,
    span: Span,
) -> Result<ScalarExpr, SqlError> {
    let no_default = || literal_null(DataType::string());
    let mut clauses = Clauses {
        returning: None,
        wrapper: "WITHOUT",
        on_empty: ("NULL".into(), no_default()),
        on_error: ("NULL".into(), no_default()),
        on_null: None,
    };

    let mut args = Vec::new();
    let mut raw_flags = String::new();
    for arg in &list.args {
        let value = match arg {
            FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) if name != "JSON_OBJECT" => value,
            FunctionArg::ExprNamed { name: key, arg: FunctionArgExpr::Expr(value), .. }
                if name == "JSON_OBJECT" =>
            {
                args.push(binder.bind(key)?);
                value
            }
            other => {
                return Err(SqlError::validation(
                    format!("{name} does not accept the argument `{other}`"),
                    span,
                ));
            }
        };

        let (value, arg_clauses) = parser::clauses(value);
        let bound = binder.bind(value)?;
        raw_flags.push(if is_json(&bound) { 'R' } else { 'V' });
        args.push(bound);
        for (words, operand) in arg_clauses {
            clauses.add_clause(binder, name, words, operand)?;
        }
    }

    let text = |text: &str| literal_string(text);
    match name {
        "JSON_OBJECT" | "JSON_ARRAY" => {
            let default = if name == "JSON_OBJECT" { "NULL" } else { "ABSENT" };
            let on_null = clauses.on_null.as_deref().unwrap_or(default);
            let args = [text(on_null), text(&raw_flags)].into_iter().chain(args).collect();
            build(name, args, span)
        }
        "JSON_EXISTS" => {
            args.push(text(&clauses.on_error.0));
            build(name, args, span)
        }
        "JSON_QUERY" => {
            let behaviours = [("empty", &clauses.on_empty.0), ("error", &clauses.on_error.0)];
            if clauses.returning.is_some()
                && let Some((on, _)) = behaviours.iter().find(|(_, behaviour)| *behaviour == "EMPTY OBJECT")
            {
                let message = format!(
                    "Illegal on {on} behavior 'EMPTY OBJECT' for return type ARRAY<STRING>: use EMPTY ARRAY or NULL"
                );
                binder.ctx.reject_unless_restored(WarningKind::NoEffect, message, span)?;
            }
            let returning = if clauses.returning.is_some() { "ARRAY" } else { "STRING" };
            let behaviours = [clauses.wrapper, &clauses.on_empty.0, &clauses.on_error.0, returning];
            args.extend(behaviours.map(text));
            let query = build(name, args, span)?;
            if clauses.returning.is_some() { build("JSON_ELEMENTS", vec![query], span) } else { Ok(query) }
        }
        _ => {
            let empty = clauses.on_empty;
            let error = clauses.on_error;
            args.extend([text(&empty.0), empty.1, text(&error.0), error.1]);
            let value = build(name, args, span)?;
            match clauses.returning {
                Some(to) => cast(value, to, false).map_err(|e| e.at(span)),
                None => Ok(value),
            }
        }
    }
}

impl Clauses {
    fn add_clause(
        &mut self,
        binder: &Binder<'_>,
        name: &str,
        words: &str,
        operand: &Ast,
    ) -> Result<(), SqlError> {
        let span = operand.span();
        let unsupported =
            || Err(SqlError::unsupported(format!("the clause {words} {operand} of {name}"), span));
        if words == "DEFAULT" {
            let (value, on) = parser::clauses(operand);
            let default = cast(binder.bind(value)?, DataType::string(), false).map_err(|e| e.at(span))?;
            let [("ON", when)] = on.as_slice() else { return unsupported() };
            match when.to_string().as_str() {
                "EMPTY" => self.on_empty = ("DEFAULT".into(), default),
                "ERROR" => self.on_error = ("DEFAULT".into(), default),
                _ => return unsupported(),
            }
            return Ok(());
        }

        let operand = operand.to_string().to_uppercase();
        let null = literal_null(DataType::string());
        match (words, operand.as_str()) {
            ("RETURNING", to) => {
                self.returning = Some(match (name, to) {
                    ("JSON_VALUE", "STRING" | "VARCHAR") => DataType::string(),
                    ("JSON_VALUE", "BOOLEAN") => TypeKind::Boolean.into(),
                    ("JSON_VALUE", "INT" | "INTEGER") => TypeKind::Int.into(),
                    ("JSON_VALUE", "DOUBLE") => TypeKind::Double.into(),
                    ("JSON_QUERY", "STRING" | "VARCHAR") => return Ok(()),
                    ("JSON_QUERY", "ARRAY<STRING>" | "ARRAY<VARCHAR>") => {
                        TypeKind::Array(Box::new(DataType::string())).into()
                    }
                    _ => return unsupported(),
                });
            }
            (with, "WRAPPER") => {
                self.wrapper = match with.trim_end_matches(" ARRAY") {
                    "WITHOUT" => "WITHOUT",
                    "WITH CONDITIONAL" => "CONDITIONAL",
                    "WITH" | "WITH UNCONDITIONAL" => "UNCONDITIONAL",
                    _ => return unsupported(),
                }
            }
            (words, on) => {
                let Some(behaviour) = words.strip_suffix(" ON") else { return unsupported() };
                match on {
                    "EMPTY" => self.on_empty = (behaviour.into(), null),
                    "ERROR" => self.on_error = (behaviour.into(), null),
                    "NULL" => self.on_null = Some(behaviour.into()),
                    _ => return unsupported(),
                }
            }
        }
        Ok(())
    }
}
