//! Rewrites the PostgreSQL syntax that `sqlparser` lacks to tokens that it accepts.
//!
//! | syntax | rewritten to |
//! |---|---|
//! | `GROUPING SETS (a, GROUPING SETS (b, c))` | `GROUPING SETS (a, b, c)` |
//! | `GROUP BY DISTINCT` | a marker as the first element |
//! | `'1 day'::interval PRECEDING` | `('1 day')::interval PRECEDING` |
//! | `EXCLUDE TIES` in a frame | a marker as the window's last sort key |
//! | `TABLE t`, first or after a set operator | `SELECT * FROM t` |
//! | `TRIM(LEADING FROM s)` | `TRIM(LEADING ' ' FROM s)` |
//!
//! Invariant: a marker is a raw string literal, which PostgreSQL's tokenizer never produces.

use sqlparser::ast::{Expr, Value};
use sqlparser::tokenizer::{Token, TokenWithSpan};

/// The clause that a marker expression encodes, such as `EXCLUDE TIES`. Returns `None` for any other
/// expression.
pub fn clause_marker(expr: &Expr) -> Option<&str> {
    let Expr::Value(value) = expr else { return None };
    if let Value::SingleQuotedRawStringLiteral(words) = &value.value { Some(words) } else { None }
}

/// The rewriter's state for one level of parentheses.
#[derive(Default)]
struct Level {
    kind: LevelKind,
    has_order_by: bool,
    /// The output position of a window frame's first token.
    frame_start: Option<usize>,
}

#[derive(Default, PartialEq)]
enum LevelKind {
    #[default]
    Other,
    GroupingSets,
    /// A list whose parentheses are dropped.
    NestedGroupingSets,
}

/// Whether `tokens` start with the space-separated keywords and parentheses in `words`.
fn starts_with(tokens: &[TokenWithSpan], words: &str) -> bool {
    words.split(' ').enumerate().all(|(at, expected)| match tokens.get(at).map(|token| &token.token) {
        Some(Token::Word(word)) => word.quote_style.is_none() && word.value.eq_ignore_ascii_case(expected),
        Some(Token::LParen) => expected == "(",
        Some(Token::RParen) => expected == ")",
        _ => false,
    })
}

fn marker(words: &str) -> Token {
    Token::SingleQuotedRawStringLiteral(words.to_owned())
}

/// Whether the tokens can begin a frame clause. `ROWS`, `RANGE` and `GROUPS` are also valid column names.
fn starts_frame(tokens: &[TokenWithSpan]) -> bool {
    let [_, next, ..] = tokens else { return false };
    let is_operand = matches!(
        next.token,
        Token::Word(_)
            | Token::Number(..)
            | Token::SingleQuotedString(_)
            | Token::Placeholder(_)
            | Token::LParen
    );
    let ends_bound = ["PRECEDING", "FOLLOWING"].iter().any(|word| starts_with(&tokens[1..], word));
    is_operand && !ends_bound && ["ROWS", "RANGE", "GROUPS"].iter().any(|word| starts_with(tokens, word))
}

pub(super) fn rewrite_tokens(tokens: &[TokenWithSpan]) -> Vec<TokenWithSpan> {
    let mut rewriter = Rewriter {
        output: Vec::with_capacity(tokens.len()),
        level: Level::default(),
        enclosing_levels: Vec::new(),
    };
    let mut rest = tokens;
    while !rest.is_empty() {
        rest = &rest[rewriter.rewrite_next(rest)..];
    }
    rewriter.output
}

struct Rewriter {
    output: Vec<TokenWithSpan>,
    level: Level,
    enclosing_levels: Vec<Level>,
}

impl Rewriter {
    fn open_level(&mut self, kind: LevelKind) {
        self.enclosing_levels.push(std::mem::replace(&mut self.level, Level { kind, ..Level::default() }));
    }

    /// Copies `tokens` to the output, and returns their count.
    fn copy(&mut self, tokens: &[TokenWithSpan]) -> usize {
        self.output.extend_from_slice(tokens);
        tokens.len()
    }

    fn insert(&mut self, position: usize, tokens: Vec<Token>, origin: &TokenWithSpan) {
        let tokens = tokens.into_iter().map(|token| TokenWithSpan::new(token, origin.span));
        self.output.splice(position..position, tokens);
    }

    /// Whether only a query can follow. After a parenthesis, `TABLE` may be part of a Flink table function.
    fn expects_query(&self) -> bool {
        let Some(last) = self.output.last() else { return true };
        let operators = ["UNION", "INTERSECT", "EXCEPT", "ALL", "DISTINCT"];
        operators.iter().any(|word| starts_with(std::slice::from_ref(last), word))
    }

    /// Rewrites the tokens at the start of the slice, and returns how many were consumed.
    fn rewrite_next(&mut self, tokens: &[TokenWithSpan]) -> usize {
        let first = &tokens[0];
        if starts_with(tokens, "GROUPING SETS (") {
            let is_nested =
                matches!(self.level.kind, LevelKind::GroupingSets | LevelKind::NestedGroupingSets);
            self.open_level(if is_nested { LevelKind::NestedGroupingSets } else { LevelKind::GroupingSets });
            return if is_nested { 3 } else { self.copy(&tokens[..3]) };
        }
        if starts_with(tokens, "GROUP BY DISTINCT") {
            self.copy(&tokens[..2]);
            self.insert(self.output.len(), vec![marker("DISTINCT"), Token::Comma], &tokens[2]);
            return 3;
        }
        if ["TRIM ( LEADING FROM", "TRIM ( TRAILING FROM", "TRIM ( BOTH FROM"]
            .iter()
            .any(|form| starts_with(tokens, form))
        {
            self.open_level(LevelKind::Other);
            self.copy(&tokens[..3]);
            self.insert(self.output.len(), vec![Token::SingleQuotedString(" ".to_owned())], &tokens[3]);
            return 3;
        }
        if starts_with(tokens, "TABLE") && self.expects_query() {
            let select = vec![Token::make_keyword("SELECT"), Token::Mul, Token::make_keyword("FROM")];
            self.insert(self.output.len(), select, first);
            return 1;
        }
        if let Some(consumed) = self.move_exclude_clause(tokens) {
            return consumed;
        }

        match &first.token {
            Token::LParen => self.open_level(LevelKind::Other),
            Token::RParen => return self.close_level(tokens),
            Token::SingleQuotedString(_)
                if self.level.frame_start.is_some()
                    && tokens.get(1).is_some_and(|next| next.token == Token::DoubleColon) =>
            {
                self.insert(
                    self.output.len(),
                    vec![Token::LParen, first.token.clone(), Token::RParen],
                    first,
                );
                return 1;
            }
            _ if starts_with(tokens, "ORDER BY") => self.level.has_order_by = true,
            _ if starts_frame(tokens) => self.level.frame_start = Some(self.output.len()),
            _ => {}
        }
        self.copy(&tokens[..1])
    }

    /// Handles the `)` at the start of `tokens`, and returns how many tokens were consumed.
    fn close_level(&mut self, tokens: &[TokenWithSpan]) -> usize {
        let closed = std::mem::replace(&mut self.level, self.enclosing_levels.pop().unwrap_or_default());
        if closed.kind == LevelKind::NestedGroupingSets { 1 } else { self.copy(&tokens[..1]) }
    }

    /// Moves an EXCLUDE clause before its window frame. Returns the number of tokens in the clause.
    fn move_exclude_clause(&mut self, tokens: &[TokenWithSpan]) -> Option<usize> {
        const CLAUSES: [&str; 4] =
            ["EXCLUDE CURRENT ROW", "EXCLUDE GROUP", "EXCLUDE TIES", "EXCLUDE NO OTHERS"];
        let frame_start = self.level.frame_start?;
        let clause = CLAUSES.into_iter().find(|clause| starts_with(tokens, clause))?;
        self.level.frame_start = None;

        let mut key = vec![Token::Comma];
        if !self.level.has_order_by {
            key = vec![Token::make_keyword("ORDER"), Token::make_keyword("BY")];
        }
        key.push(marker(clause));
        self.insert(frame_start, key, &tokens[0]);
        Some(clause.split(' ').count())
    }
}
