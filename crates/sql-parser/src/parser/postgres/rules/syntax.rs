//! Parses defaults, identity clauses and constraints. A clause that would not be enforced is rejected by name.

use sqlparser::ast::{Expr, SetExpr};
use sqlparser::tokenizer::Location;

use super::{Constraint, ForeignKey, Identity, IdentityKind, ReferentialAction};
use crate::error::{ErrorKind, SqlError};
use crate::parser::Result;
use crate::parser::postgres::lexer::{Kind, Lexeme};
use crate::parser::postgres::parse;

/// The clauses that only restate the default behavior of a constraint.
const REDUNDANT_CLAUSES: [&[&str]; 4] =
    [&["not", "deferrable"], &["initially", "immediate"], &["match", "simple"], &["nulls", "distinct"]];

const UNSUPPORTED_CLAUSES: [&[&str]; 8] = [
    &["deferrable"],
    &["initially", "deferred"],
    &["match", "full"],
    &["nulls", "not", "distinct"],
    &["include"],
    &["not", "valid"],
    &["no", "inherit"],
    &["using", "index"],
];

pub(in crate::parser::postgres) fn unsupported(what: &str, remedy: &str) -> SqlError {
    SqlError::new(ErrorKind::Unsupported, format!("{what} is not supported in a table definition: {remedy}"))
}

/// Parses the expression of a default or a check.
///
/// # Errors
/// When the text is not one expression of the PostgreSQL dialect.
pub fn parse_rule_expression(text: &str) -> Result<Expr> {
    let query = parse(&format!("VALUES ({text})"), Location::new(1, 1))?;
    if let SetExpr::Values(values) = &*query.body
        && let [row] = &values.rows[..]
        && let [expr] = &row.content[..]
    {
        return Ok(expr.clone());
    }
    Err(SqlError::new(ErrorKind::Parse, format!("expected one expression, found {text}")))
}

/// The lexemes that remain to be parsed.
pub(in crate::parser::postgres) struct RuleParser<'l, 'a>(pub(in crate::parser::postgres) &'l [Lexeme<'a>]);

impl RuleParser<'_, '_> {
    pub(crate) fn peek(&self, words: &[&str]) -> bool {
        words.len() <= self.0.len() && self.0.iter().zip(words).all(|(lexeme, word)| lexeme.is(word))
    }

    pub(crate) fn take(&mut self, words: &[&str]) -> bool {
        let is_next = self.peek(words);
        if is_next {
            self.0 = &self.0[words.len()..];
        }
        is_next
    }

    pub(crate) fn expect(&mut self, words: &[&str]) -> Result<()> {
        if self.take(words) { Ok(()) } else { Err(self.expected(&words.join(" ").to_uppercase())) }
    }

    pub(crate) fn expect_end(&self) -> Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(self.expected("the end of the definition")) }
    }

    fn expected(&self, what: &str) -> SqlError {
        let found = self.0.first().map_or("the end of the definition", |lexeme| lexeme.text);
        SqlError::new(ErrorKind::Parse, format!("expected {what}, found {found}"))
    }

    /// Parses a name. An unquoted one is folded to lower case.
    pub(crate) fn name(&mut self) -> Result<String> {
        let name = match self.0.first() {
            Some(lexeme) if lexeme.kind == Kind::Word => lexeme.text.to_lowercase(),
            Some(lexeme) if lexeme.kind != Kind::Other => lexeme.unquoted(),
            _ => return Err(self.expected("a name")),
        };
        self.0 = &self.0[1..];
        Ok(name)
    }

    /// Parses a list of names in parentheses.
    pub(crate) fn names(&mut self) -> Result<Vec<String>> {
        self.expect(&["("])?;
        let mut names = vec![self.name()?];
        while self.take(&[","]) {
            names.push(self.name()?);
        }
        self.expect(&[")"])?;
        Ok(names)
    }

    /// Returns the text of the next `count` lexemes, without comments.
    fn take_text(&mut self, count: usize) -> String {
        let (taken, rest) = self.0.split_at(count);
        self.0 = rest;

        let mut text = String::new();
        for (at, lexeme) in taken.iter().enumerate() {
            if at > 0 && taken[at - 1].end() < lexeme.start {
                text.push(' ');
            }
            text += lexeme.text;
        }
        text
    }

    pub(crate) fn take_rest(&mut self) -> String {
        self.take_text(self.0.len())
    }

    /// Returns the text of an expression, which ends before the first of `terminators` that is not nested.
    pub(crate) fn expression(&mut self, terminators: &[&str]) -> Result<String> {
        let mut depth = 0;
        let mut count = 0;
        for lexeme in self.0 {
            if count > 0 && depth == 0 && lexeme.is_any(terminators) {
                break;
            }
            depth +=
                i32::from(lexeme.is_any(&["(", "[", "case"])) - i32::from(lexeme.is_any(&[")", "]", "end"]));
            count += 1;
        }
        if count == 0 { Err(self.expected("an expression")) } else { Ok(self.take_text(count)) }
    }

    fn integer(&mut self) -> Result<i64> {
        let error = self.expected("an integer");
        let count = if self.peek(&["-"]) { 2 } else { 1 };
        self.take_text(count.min(self.0.len())).parse().map_err(|_| error)
    }

    /// Parses the clause after `GENERATED`.
    pub(crate) fn identity(&mut self) -> Result<Identity> {
        let kind = if self.take(&["serial"]) {
            IdentityKind::Serial
        } else if self.take(&["by", "default", "as", "identity"]) {
            IdentityKind::ByDefault
        } else if self.take(&["always", "as", "identity"]) {
            IdentityKind::Always
        } else {
            return Err(unsupported(
                "GENERATED ALWAYS AS (…)",
                "declare a computed column: `name AS expression`",
            ));
        };

        let mut start = None;
        let mut increment = 1;
        let has_options = self.take(&["("]);
        while has_options && !self.take(&[")"]) {
            if self.take(&["start", "with"]) || self.take(&["start"]) {
                start = Some(self.integer()?);
            } else if self.take(&["increment", "by"]) || self.take(&["increment"]) {
                increment = self.integer()?;
            } else if self.take(&["cache"]) {
                self.integer()?;
            } else if !["minvalue", "maxvalue", "cycle"].iter().any(|option| self.take(&["no", option])) {
                let option = format!("The sequence option {}", self.name()?.to_uppercase());
                return Err(unsupported(&option, "an identity column has only START and INCREMENT"));
            }
        }

        if increment == 0 {
            return Err(SqlError::new(ErrorKind::Validation, "INCREMENT must not be zero"));
        }
        Ok(Identity { kind, start: start.unwrap_or(increment.signum()), increment })
    }

    /// Parses a constraint of the table, or of `column`.
    pub(crate) fn constraint(&mut self, column: Option<&str>) -> Result<Constraint> {
        let constraint = if self.take(&["check", "("]) {
            let condition = self.expression(&[")"])?;
            self.expect(&[")"])?;
            Constraint::Check(condition)
        } else if self.take(&["unique"]) {
            self.skip_constraint_clauses()?;
            Constraint::Unique(column.map_or_else(|| self.names(), |column| Ok(vec![column.to_owned()]))?)
        } else if self.peek(&["exclude"]) {
            return Err(unsupported("EXCLUDE", "use a UNIQUE or CHECK constraint"));
        } else if let Some(column) = column {
            Constraint::ForeignKey(self.reference(vec![column.to_owned()])?)
        } else {
            self.expect(&["foreign", "key"])?;
            let columns = self.names()?;
            Constraint::ForeignKey(self.reference(columns)?)
        };

        self.skip_constraint_clauses()?;
        Ok(constraint)
    }

    /// Skips the optional clauses of a constraint that have no effect, and rejects the others.
    pub(crate) fn skip_constraint_clauses(&mut self) -> Result<()> {
        while REDUNDANT_CLAUSES.iter().any(|clause| self.take(clause)) {}
        match UNSUPPORTED_CLAUSES.iter().find(|clause| self.peek(clause)) {
            Some(clause) => Err(unsupported(&clause.join(" ").to_uppercase(), "omit this clause")),
            None => Ok(()),
        }
    }

    fn reference(&mut self, columns: Vec<String>) -> Result<ForeignKey> {
        self.expect(&["references"])?;
        let mut parent_schema = None;
        let mut parent = self.name()?;
        while self.take(&["."]) {
            parent_schema = Some(std::mem::replace(&mut parent, self.name()?));
        }
        let parent_columns = if self.peek(&["("]) { self.names()? } else { Vec::new() };
        self.skip_constraint_clauses()?;

        let mut on_delete = ReferentialAction::NoAction;
        let mut on_update = ReferentialAction::NoAction;
        loop {
            if self.take(&["on", "delete"]) {
                on_delete = self.action()?;
            } else if self.take(&["on", "update"]) {
                on_update = self.action()?;
            } else {
                return Ok(ForeignKey {
                    columns,
                    parent_schema,
                    parent,
                    parent_columns,
                    on_delete,
                    on_update,
                });
            }
        }
    }

    fn action(&mut self) -> Result<ReferentialAction> {
        if self.peek(&["set", "default"]) || self.peek(&["set", "null", "("]) {
            return Err(unsupported("SET DEFAULT, or SET NULL with columns,", "use CASCADE or SET NULL"));
        }
        let action = ReferentialAction::ALL
            .into_iter()
            .find(|action| self.take(&Vec::from_iter(action.keywords().split(' '))));
        action.ok_or_else(|| self.expected("NO ACTION, RESTRICT, CASCADE or SET NULL"))
    }
}
