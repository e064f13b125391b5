//! Limits the depth of expressions by scanning the tokens before they are parsed. Long operator chains (`a OR
//! b OR c …`) produce deep trees without any parentheses, and every tree traversal is recursive.

use sqlparser::keywords::Keyword;
use sqlparser::tokenizer::{Token, TokenWithSpan, Word};
use streamkeeper_diagnostics::sql_state::SqlState;

use crate::error::SqlError;

/// Maximum tree depth, counting parentheses and chained operators.
const MAX_DEPTH: usize = 700;

/// Longest AND or OR chain that stays left-deep. Longer chains are balanced, and add little depth.
pub(super) const MAX_UNBALANCED_CHAIN: usize = 500;

/// Maximum length of an AND or OR chain.
const MAX_CHAIN_LENGTH: usize = 100_000;

/// Maximum number of tokens in a statement. Each takes up to a kilobyte while the statement is planned.
const MAX_TOKENS: usize = 1_000_000;

/// A set operation uses as much stack as this many operators.
const SET_OPERATION_WEIGHT: usize = 2;

/// Longest UNION ALL chain that stays left-deep. No balanced chain is deeper.
pub(super) const MAX_UNBALANCED_UNIONS: usize = 16;

/// Maximum number of queries in a UNION ALL chain.
const MAX_UNION_BRANCHES: usize = 5_000;

/// The operator counts at one level of parentheses, by precedence. Each operator resets the counts of the
/// higher-precedence operators.
#[derive(Default, Clone, Copy)]
struct OperatorCounts {
    /// The depth of the set operations before the current UNION ALL chain.
    set_operations: usize,
    union_alls: usize,
    ors: usize,
    ands: usize,
    other_operators: usize,
    /// The number of BETWEENs whose AND has not been read yet. Such an AND is not a logical operator.
    open_betweens: usize,
}

impl OperatorCounts {
    fn depth(self) -> usize {
        self.set_operation_depth()
            + self.ors.min(MAX_UNBALANCED_CHAIN)
            + self.ands.min(MAX_UNBALANCED_CHAIN)
            + self.other_operators
    }

    fn set_operation_depth(self) -> usize {
        self.set_operations + self.union_alls.min(MAX_UNBALANCED_UNIONS) * SET_OPERATION_WEIGHT
    }

    /// The counts at the start of the next expression of the same query.
    fn without_expression(self) -> Self {
        Self { set_operations: self.set_operations, union_alls: self.union_alls, ..Self::default() }
    }
}

/// Rejects a statement whose tree could be deeper than [`MAX_DEPTH`], or too large.
pub(crate) fn check(tokens: &[TokenWithSpan]) -> Result<(), SqlError> {
    // The INSERTs of a statement set count separately.
    let mut statements = tokens.split(|token| token.token == Token::SemiColon);
    if let Some(token) = statements.find_map(|statement| statement.get(MAX_TOKENS)) {
        let message = SqlState::StatementTooComplex.error(format!(
            "the statement is too long: it has more than {MAX_TOKENS} words, values and punctuation marks; \
             split it, or read its values from a file"
        ));
        return Err(SqlError::parse(message, token.span));
    }

    let mut outer: Vec<OperatorCounts> = Vec::new();
    let mut outer_depth = 0;
    let mut level = OperatorCounts::default();
    for (at, token) in tokens.iter().enumerate() {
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
            Token::SemiColon => level = OperatorCounts::default(),
            Token::Comma => level = level.without_expression(),
            Token::Word(_) if starts_with_union_all(&tokens[at..]) => {
                level = OperatorCounts { union_alls: level.union_alls + 1, ..level.without_expression() };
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
        if level.union_alls >= MAX_UNION_BRANCHES {
            let message = SqlState::StatementTooComplex.error(format!(
                "more than {MAX_UNION_BRANCHES} queries are joined by UNION ALL; write constant rows as one \
                 VALUES list, or join the table with such a list"
            ));
            return Err(SqlError::parse(message, token.span));
        }
    }
    Ok(())
}

fn starts_with_union_all(tokens: &[TokenWithSpan]) -> bool {
    let is_keyword =
        |token: &TokenWithSpan, keyword| matches!(&token.token, Token::Word(word) if word.keyword == keyword);
    matches!(tokens, [union, all, ..] if is_keyword(union, Keyword::UNION) && is_keyword(all, Keyword::ALL))
        // `UNION ALL BY NAME` is not balanced.
        && !tokens.get(2).is_some_and(|next| is_keyword(next, Keyword::BY))
}

fn count_keyword(level: &mut OperatorCounts, value: &str) {
    let is_any_of = |words: &[&str]| words.iter().any(|w| value.eq_ignore_ascii_case(w));
    if is_any_of(&["UNION", "EXCEPT", "INTERSECT", "MINUS"]) {
        *level = OperatorCounts {
            set_operations: level.set_operation_depth() + SET_OPERATION_WEIGHT,
            ..OperatorCounts::default()
        };
    } else if is_any_of(&[
        "SELECT", "FROM", "WHERE", "HAVING", "ON", "WHEN", "THEN", "ELSE", "GROUP", "ORDER", "JOIN",
    ]) {
        *level = level.without_expression();
    } else if is_any_of(&["OR"]) {
        *level = OperatorCounts { ors: level.ors + 1, ..level.without_expression() };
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
