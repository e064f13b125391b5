//! Binds Flink's join hints, such as `SELECT /*+ BROADCAST(customers) */`, which name a join's build side.
//!
//! A relation is named as in the [`STATE_TTL` hint](super::state_ttl). Hints are advisory: one that is
//! malformed, or names no direct input of a join, has no effect.

use sqlparser::ast::Select;
use sqlparser::tokenizer::{Token, Word};
use streamkeeper_sql_expr::spec::JoinSide;
use streamkeeper_sql_parser::parser::{is_word, tokenize};

use super::scope::Scope;
use super::state_ttl::{is_named, visit_joins};
use crate::plan::{BuildSide, Node, Plan};

/// The join hints, each with whether it broadcasts its relation. All of these hints request a hash join.
const HINTS: [(&str, bool); 4] =
    [("BROADCAST", true), ("NEST_LOOP", true), ("SHUFFLE_HASH", false), ("SHUFFLE_MERGE", false)];

struct JoinHint {
    relation: String,
    is_broadcast: bool,
}

/// Applies the hints of a SELECT to the joins in its FROM clause. The first hint that names an input wins.
pub(super) fn apply(select: &Select, plan: &mut Plan, scope: &Scope) {
    let hints: Vec<JoinHint> = select.optimizer_hints.iter().flat_map(|hint| parse(&hint.text)).collect();
    if hints.is_empty() {
        return;
    }

    let Ok(()) = visit_joins::<std::convert::Infallible>(plan, 0, &scope.relations, &mut |join, names| {
        if let Node::Join { build, .. } = join {
            *build = hints.iter().find_map(|hint| hint.build_side(names));
        }
        Ok(())
    });
}

impl JoinHint {
    fn build_side(&self, inputs: [&[String]; 2]) -> Option<BuildSide> {
        let mut sides = [JoinSide::Left, JoinSide::Right].into_iter().zip(inputs);
        let (side, _) = sides.find(|(_, name)| is_named(name, &self.relation))?;
        Some(BuildSide { side, is_broadcast: self.is_broadcast })
    }
}

fn parse(text: &str) -> Vec<JoinHint> {
    let mut hints = Vec::new();
    // Inside a hint's arguments, whether that hint broadcasts. `None` between hints.
    let mut current = None;
    let mut relation = String::new();
    for token in tokenize(text).unwrap_or_default() {
        let Some(is_broadcast) = current else {
            current =
                HINTS.iter().find(|(name, _)| is_word(&token, name)).map(|(_, is_broadcast)| *is_broadcast);
            continue;
        };
        match &token.token {
            Token::Word(Word { value, .. }) | Token::SingleQuotedString(value) => relation.push_str(value),
            Token::Period => relation.push('.'),
            Token::Comma | Token::RParen => {
                hints.push(JoinHint { relation: std::mem::take(&mut relation), is_broadcast })
            }
            _ => {}
        }
        if token.token == Token::RParen {
            current = None;
        }
    }
    hints
}
