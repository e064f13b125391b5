//! Limits the depth of expressions by scanning the tokens before they are parsed. Long operator chains (`a OR
//! b OR c …`) produce deep trees without any parentheses, and every tree traversal is recursive.

use sqlparser::tokenizer::{Token, TokenWithSpan, Word};
use streamkeeper_diagnostics::sql_state::SqlState;

use crate::error::SqlError;

/// Maximum tree depth, counting parentheses and chained operators.
const MAX_DEPTH: usize = 700;

/// Longest AND or OR chain that stays left-deep. Longer chains are balanced, and add little depth.
pub(super) const MAX_UNBALANCED_CHAIN: usize = 500;

/// Maximum length of an AND or OR chain.
const MAX_CHAIN_LENGTH: usize = 100_000;

/// A set operation uses as much stack as this many operators.
const SET_OPERATION_WEIGHT: usize = 2;

/// The operator counts at one level of parentheses, by precedence. Each operator resets the counts of the
/// higher-precedence operators.
#[derive(Default, Clone, Copy)]
struct OperatorCounts {
    set_operations: usize,
    ors: usize,
    ands: usize,
    other_operators: usize,
    /// The number of BETWEENs whose AND has not been read yet. Such an AND is not a logical operator.
    open_betweens: usize,
}

impl OperatorCounts {
    fn depth(self) -> usize {
        self.set_operations
            + self.ors.min(MAX_UNBALANCED_CHAIN)
            + self.ands.min(MAX_UNBALANCED_CHAIN)
            + self.other_operators
    }
}

/// Rejects a statement whose tree could be deeper than [`MAX_DEPTH`].
pub(crate) fn check(tokens: &[TokenWithSpan]) -> Result<(), SqlError> {
    let mut outer: Vec<OperatorCounts> = Vec::new();
    let mut outer_depth = 0;
    let mut level = OperatorCounts::default();
    for token in tokens {
        match &token.token {
            Token::LParen | Token::LBracket => {
                outer_depth += level.depth() + 1;
                outer.push(level);
                level = OperatorCounts::default();
            }
            Token::RParen | Token::RBracket => {
                if let Some(enclosing) = outer.pop() {
                    level = enclosing;
                    outer_depth -= level.depth() + 1;
                }
                // Count the closing bracket as an operator, because postfix chains such as `a[1][1]` or
                // `f(x)(y)` also deepen the tree.
                level.other_operators += 1;
            }
            Token::Comma | Token::SemiColon => {
                level = OperatorCounts { set_operations: level.set_operations, ..OperatorCounts::default() }
            }
            Token::Word(Word { value, quote_style: None, .. }) => count_keyword(&mut level, value),
            Token::Word(_) | Token::Number(..) | Token::SingleQuotedString(_) => {}
            _ => level.other_operators += 1,
        }
        if outer_depth + level.depth() > MAX_DEPTH {
            let message = SqlState::StatementTooComplex.error(format!(
                "the statement is nested too deeply: more than {MAX_DEPTH} parentheses and operators \
                 in one expression; split it with views or WITH"
            ));
            return Err(SqlError::parse(message, token.span));
        }
        if level.ors.max(level.ands) > MAX_CHAIN_LENGTH {
            let message = format!(
                "more than {MAX_CHAIN_LENGTH} conditions are joined by AND or OR; use IN (…), or a join"
            );
            return Err(SqlError::parse(message, token.span));
        }
    }
    Ok(())
}

fn count_keyword(level: &mut OperatorCounts, value: &str) {
    let is_any_of = |words: &[&str]| words.iter().any(|w| value.eq_ignore_ascii_case(w));
    if is_any_of(&["UNION", "EXCEPT", "INTERSECT", "MINUS"]) {
        *level = OperatorCounts {
            set_operations: level.set_operations + SET_OPERATION_WEIGHT,
            ..OperatorCounts::default()
        };
    } else if is_any_of(&[
        "SELECT", "FROM", "WHERE", "HAVING", "ON", "WHEN", "THEN", "ELSE", "GROUP", "ORDER", "JOIN",
    ]) {
        *level = OperatorCounts { set_operations: level.set_operations, ..OperatorCounts::default() };
    } else if is_any_of(&["OR"]) {
        *level = OperatorCounts {
            set_operations: level.set_operations,
            ors: level.ors + 1,
            ..OperatorCounts::default()
        };
    } else if is_any_of(&["BETWEEN"]) {
        level.other_operators += 1;
        level.open_betweens += 1;
    } else if is_any_of(&["AND"]) && level.open_betweens > 0 {
        level.other_operators += 1;
        level.open_betweens -= 1;
    } else if is_any_of(&["AND"]) {
        level.ands += 1;
        level.other_operators = 0;
    } else if is_any_of(&["NOT", "IS", "IN", "LIKE", "CASE", "ARRAY", "MULTISET"]) {
        level.other_operators += 1;
    }
}
