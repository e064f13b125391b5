//! Binds the hint `SELECT /*+ STATE_TTL('orders' = '1 d', …) */`, which sets the state TTL per input for the
//! joins and aggregations of that SELECT.
//!
//! As in Flink, a relation is identified by its alias or by the name of its table or view, and only where it
//! is a direct input: the result of a join has no name, and a subquery has its own hints.

use std::ops::Range;
use std::time::Duration;

use sqlparser::ast::Select;
use sqlparser::tokenizer::{Span, Token, Word};
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{is_word, tokenize};

use super::scope::{Relation, Scope};
use crate::plan::{Node, Plan};

/// The `STATE_TTL` hints of one SELECT.
pub(super) struct StateTtl {
    hints: Vec<Hint>,
    span: Span,
    /// The name of the only relation in FROM. The first aggregation clears this field.
    input: Vec<String>,
    /// Whether the SELECT has a join or aggregation that the hints could apply to.
    has_target: bool,
}

struct Hint {
    relation: String,
    ttl: Duration,
    /// Whether the hint has matched a relation.
    is_matched: bool,
}

impl StateTtl {
    pub(super) fn of(select: &Select) -> Result<Self, SqlError> {
        let span = select.select_token.0.span;
        let texts = select.optimizer_hints.iter().map(|hint| &hint.text);
        let mut hints = Vec::new();
        for text in texts.filter(|text| text.to_ascii_uppercase().contains("STATE_TTL")) {
            hints.extend(parse_hints(text).map_err(|message| SqlError::validation(message, span))?);
        }
        Ok(Self { hints, span, input: Vec::new(), has_target: false })
    }

    /// Applies the hints to the joins in FROM.
    pub(super) fn apply_to_joins(&mut self, plan: &mut Plan, scope: &Scope) -> Result<(), SqlError> {
        if !self.hints.is_empty() {
            self.input =
                sole_relation_name(&scope.relations, 0..plan.schema.len()).unwrap_or_default().to_vec();
            visit_joins(plan, 0, &scope.relations, &mut |join, names| {
                if let Node::Join { ttl, .. } = join {
                    *ttl = self.input_ttls(names)?;
                }
                Ok::<_, SqlError>(())
            })?;
        }
        Ok(())
    }

    /// Applies the hints to the aggregation at the top of `plan`.
    pub(super) fn apply_to_aggregation(&mut self, plan: &mut Plan) -> Result<(), SqlError> {
        if self.hints.is_empty() {
            return Ok(());
        }
        let input = std::mem::take(&mut self.input);
        let [hinted_ttl, _] = self.input_ttls([&input, &[]])?;
        if let Some(ttl) = aggregation_ttl(plan) {
            *ttl = hinted_ttl;
        }
        Ok(())
    }

    /// The TTL of each input of one operator. The first matching hint wins.
    fn input_ttls(&mut self, inputs: [&[String]; 2]) -> Result<[Option<Duration>; 2], SqlError> {
        self.has_target = true;
        let mut ttls = [None; 2];
        for hint in &mut self.hints {
            let is_named = inputs.map(|name| is_named(name, &hint.relation));
            if is_named == [true; 2] {
                let names = inputs.map(|name| name.join(".")).join(", ");
                let message = format!(
                    "Ambiguous option: {} in state ttl hint: STATE_TTL, the input relations are: {names}",
                    hint.relation
                );
                return Err(SqlError::validation(message, self.span));
            }
            for (ttl, _) in ttls.iter_mut().zip(is_named).filter(|(_, is_named)| *is_named) {
                ttl.get_or_insert(hint.ttl);
                hint.is_matched = true;
            }
        }
        Ok(ttls)
    }

    /// Rejects hints that match no input.
    pub(super) fn check(&self) -> Result<(), SqlError> {
        let unknown = self.hints.iter().filter(|hint| !hint.is_matched).map(|hint| hint.relation.as_str());
        let unknown: Vec<&str> = unknown.collect();
        if unknown.is_empty() || !self.has_target {
            return Ok(());
        }
        let message = format!(
            "The options of following hints cannot match the name of input tables or views: `{}` in `STATE_TTL`",
            unknown.join(", ")
        );
        Err(SqlError::validation(message, self.span))
    }
}

/// Whether a hint's `argument` refers to the relation with this qualified name.
pub(super) fn is_named(name: &[String], argument: &str) -> bool {
    !name.is_empty() && name.iter().rev().zip(argument.rsplit('.')).all(|(part, named)| part == named)
}

/// Receives a join and the names of its inputs. The name of an input that is itself a join is empty.
type JoinVisitor<'v, E> = dyn FnMut(&mut Node, [&[String]; 2]) -> Result<(), E> + 'v;

/// Visits the joins of a FROM clause in `plan`, whose columns begin at `start` in the scope.
pub(super) fn visit_joins<E>(
    plan: &mut Plan,
    start: usize,
    relations: &[Relation],
    visit: &mut JoinVisitor<'_, E>,
) -> Result<(), E> {
    if sole_relation_name(relations, start..start + plan.schema.len()).is_some() {
        return Ok(());
    }
    if let Node::Join { left, right, .. } = &plan.node {
        let middle = start + left.schema.len();
        let columns = [start..middle, middle..middle + right.schema.len()];
        visit(&mut plan.node, columns.map(|at| sole_relation_name(relations, at).unwrap_or_default()))?;
    }

    match &mut plan.node {
        Node::Join { left, right, .. } => {
            visit_joins(left, start, relations, visit)?;
            visit_joins(right, start + left.schema.len(), relations, visit)
        }
        Node::Calc { input, .. }
        | Node::Unnest { input, .. }
        | Node::LookupJoin { input, .. }
        | Node::TemporalJoin { left: input, .. } => visit_joins(input, start, relations, visit),
        _ => Ok(()),
    }
}

fn aggregation_ttl(plan: &mut Plan) -> Option<&mut Option<Duration>> {
    match &mut plan.node {
        Node::Calc { input, .. } => aggregation_ttl(input),
        Node::Aggregate { ttl, .. } => Some(ttl),
        _ => None,
    }
}

/// The name of the relation that spans these columns, or `None` if there are several.
fn sole_relation_name(relations: &[Relation], columns: Range<usize>) -> Option<&[String]> {
    let mut found = relations.iter().filter(|relation| columns.contains(&relation.start));
    let relation = found.next()?;
    if found.next().is_none() { Some(relation.name.as_slice()) } else { None }
}

/// Parses all STATE_TTL calls in a hint comment. If a call repeats a name, the last value wins.
fn parse_hints(text: &str) -> Result<Vec<Hint>, String> {
    let tokens = tokenize(text).map_err(|error| error.message)?;
    let mut hints = Vec::new();
    let mut rest = tokens.as_slice();
    while let [name, others @ ..] = rest {
        rest = others;
        if !is_word(name, "STATE_TTL") {
            continue;
        }
        let mut call: Vec<Hint> = Vec::new();
        while let [open, key, equals, value, others @ ..] = rest
            && matches!(open.token, Token::LParen | Token::Comma)
            && equals.token == Token::Eq
        {
            let (
                Token::SingleQuotedString(key) | Token::Word(Word { value: key, .. }),
                Token::SingleQuotedString(value),
            ) = (&key.token, &value.token)
            else {
                break;
            };
            let ttl = parse_duration(value)
                .map_err(|reason| format!("Invalid STATE_TTL hint value '{value}': {reason}"))?;
            call.retain(|hint| hint.relation != *key);
            call.push(Hint { relation: key.clone(), ttl, is_matched: false });
            rest = others;
        }
        match rest {
            [end, ..] if end.token == Token::RParen && !call.is_empty() => hints.append(&mut call),
            [open, end, ..] if (&open.token, &end.token) == (&Token::LParen, &Token::RParen) => {
                return Err(
                    "Invalid STATE_TTL hint, expecting at least one key-value options specified.".into()
                );
            }
            _ => {
                return Err(
                    "Invalid STATE_TTL hint, only support key-value options: STATE_TTL('table' = '1 d', …)"
                        .into(),
                );
            }
        }
    }
    Ok(hints)
}
