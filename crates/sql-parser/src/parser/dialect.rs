//! The `sqlparser` dialect for Flink's lexical rules and expressions.
//!
//! Constructs that have no node in `sqlparser`'s AST are encoded in existing nodes, chosen so that they print
//! as the original Flink SQL. [`super::accessors`] decodes them.

use std::any::TypeId;

use sqlparser::ast::helpers::attached_token::AttachedToken;
use sqlparser::ast::{
    Array, BinaryOperator, CaseWhen, DataType, Expr, Function, FunctionArg, FunctionArgExpr,
    FunctionArgOperator, FunctionArgumentList, FunctionArguments, Ident, ObjectName,
};
use sqlparser::dialect::{Dialect, GenericDialect, Precedence};
use sqlparser::keywords::Keyword;
use sqlparser::parser::{Parser, ParserError};
use sqlparser::tokenizer::{Token, Word};

use super::keywords::keyword_of;

/// The `sqlparser` dialect for Flink SQL.
#[derive(Debug)]
pub(crate) struct FlinkDialect;

impl Dialect for FlinkDialect {
    /// Reports the type id of the most neutral built-in dialect, because `sqlparser` recognizes UNNEST only
    /// for a few built-in dialects.
    fn dialect(&self) -> TypeId {
        TypeId::of::<GenericDialect>()
    }

    fn is_delimited_identifier_start(&self, ch: char) -> bool {
        ch == '`'
    }

    fn identifier_quote_style(&self, _identifier: &str) -> Option<char> {
        Some('`')
    }

    fn is_identifier_start(&self, ch: char) -> bool {
        ch.is_alphabetic() || ch == '_' || ch == '$'
    }

    fn is_identifier_part(&self, ch: char) -> bool {
        ch.is_alphanumeric() || ch == '_' || ch == '$'
    }

    fn supports_unicode_string_literal(&self) -> bool {
        true
    }

    fn supports_string_escape_constant(&self) -> bool {
        true
    }

    fn supports_filter_during_aggregation(&self) -> bool {
        true
    }

    fn supports_window_function_null_treatment_arg(&self) -> bool {
        true
    }

    fn supports_group_by_expr(&self) -> bool {
        true
    }

    fn supports_match_recognize(&self) -> bool {
        true
    }

    fn supports_table_versioning(&self) -> bool {
        true
    }

    fn supports_comment_optimizer_hint(&self) -> bool {
        true
    }

    fn require_interval_qualifier(&self) -> bool {
        true
    }

    fn supports_dollar_placeholder(&self) -> bool {
        false
    }

    /// In Flink BETWEEN, IN and LIKE bind more strongly than comparisons: `a = b IN (c)` is `a = (b IN (c))`.
    fn prec_value(&self, prec: Precedence) -> u8 {
        match prec {
            Precedence::Between | Precedence::Like => 25,
            other => GenericDialect.prec_value(other),
        }
    }

    /// Parses `x [NOT] BETWEEN SYMMETRIC a AND b`. ASYMMETRIC is the default meaning of BETWEEN.
    fn parse_infix(
        &self,
        parser: &mut Parser,
        expr: &Expr,
        _precedence: u8,
    ) -> Option<Result<Expr, ParserError>> {
        let is_word_at = |at: usize, expected: &str| {
            matches!(&parser.peek_nth_token_ref(at).token, Token::Word(Word { value, quote_style: None, .. })
                if value.eq_ignore_ascii_case(expected))
        };
        let not_tokens = usize::from(is_word_at(0, "NOT"));
        let symmetric = is_word_at(not_tokens + 1, "SYMMETRIC");
        if !is_word_at(not_tokens, "BETWEEN") || !(symmetric || is_word_at(not_tokens + 1, "ASYMMETRIC")) {
            return None;
        }

        for _ in 0..not_tokens + 2 {
            parser.next_token();
        }
        Some(parse_bounds(parser, self.prec_value(Precedence::Between)).map(|(low, high)| {
            let expr = Box::new(expr.clone());
            let negated = not_tokens == 1;
            if !symmetric {
                return Expr::Between { expr, negated, low: Box::new(low), high: Box::new(high) };
            }
            let low = Box::new(low);
            let high = Box::new(high);
            let bounds = Expr::BinaryOp { left: low, op: BinaryOperator::And, right: high };
            clause(*expr, if negated { NOT_BETWEEN_SYMMETRIC } else { BETWEEN_SYMMETRIC }, bounds)
        }))
    }

    fn parse_prefix(&self, parser: &mut Parser) -> Option<Result<Expr, ParserError>> {
        let Token::Word(Word { value, quote_style: None, keyword }) = &parser.peek_token_ref().token else {
            return None;
        };
        let next = &parser.peek_nth_token_ref(1).token;
        match keyword {
            Keyword::TABLE => matches!(next, Token::Word(_) | Token::LParen | Token::SingleQuotedString(_))
                .then(|| parse_table_argument(parser)),
            Keyword::MAP if *next == Token::LBracket => Some(parse_map(parser)),
            Keyword::CASE => Some(parse_case(parser)),
            _ if IDENTIFIER_KEYWORDS.contains(keyword) && *next != Token::LParen => Some(parse_name(parser)),
            // `sqlparser` would read `text NULL` in `JSON_ARRAY(text NULL ON NULL)` as a typed literal.
            _ if keyword_of(next) == Keyword::NULL && is_type_name(&parser.peek_token_ref().token) => {
                Some(parse_name(parser))
            }
            _ if *next == Token::LParen && is_json_function(value) => Some(parse_json_function(parser)),
            _ if NON_EXPRESSION_KEYWORDS.contains(keyword) => {
                Some(parser.expected("an expression", parser.peek_token()))
            }
            _ => None,
        }
    }
}

/// Keywords that are functions in other dialects, but ordinary column names in Flink.
const IDENTIFIER_KEYWORDS: &[Keyword] =
    &[Keyword::USER, Keyword::CURRENT_USER, Keyword::SESSION_USER, Keyword::CURRENT_CATALOG];

/// Parses a possibly qualified name, such as `a` or `a.b`.
fn parse_name(parser: &mut Parser) -> Result<Expr, ParserError> {
    let mut parts = vec![parser.parse_identifier()?];
    while parser.consume_token(&Token::Period) {
        parts.push(parser.parse_identifier()?);
    }
    Ok(if parts.len() == 1 { Expr::Identifier(parts.remove(0)) } else { Expr::CompoundIdentifier(parts) })
}

/// Reserved words that cannot start an expression. `sqlparser` would otherwise parse them as column or
/// function names.
const NON_EXPRESSION_KEYWORDS: &[Keyword] = &[
    Keyword::SELECT,
    Keyword::FROM,
    Keyword::WHERE,
    Keyword::GROUP,
    Keyword::HAVING,
    Keyword::ORDER,
    Keyword::UNION,
    Keyword::EXCEPT,
    Keyword::INTERSECT,
    Keyword::JOIN,
    Keyword::ON,
    Keyword::AS,
    Keyword::AND,
    Keyword::OR,
    Keyword::IN,
    Keyword::LIKE,
    Keyword::BETWEEN,
    Keyword::WHEN,
    Keyword::THEN,
    Keyword::ELSE,
    Keyword::END,
    Keyword::INTO,
];

/// The custom operators that represent `[NOT] BETWEEN SYMMETRIC`. The right operand is the two bounds, joined
/// by AND.
pub const BETWEEN_SYMMETRIC: &str = "BETWEEN SYMMETRIC";
pub const NOT_BETWEEN_SYMMETRIC: &str = "NOT BETWEEN SYMMETRIC";

/// Parses `a AND b`, the bounds of a BETWEEN.
fn parse_bounds(parser: &mut Parser, precedence: u8) -> Result<(Expr, Expr), ParserError> {
    let low = parser.parse_subexpr(precedence)?;
    parser.expect_keyword(Keyword::AND)?;
    Ok((low, parser.parse_subexpr(precedence)?))
}

/// The operator that joins the values of one CASE branch.
pub(super) const OR_VALUE: &str = ",";

/// The values in `CASE x WHEN 1, 2 THEN …`.
pub fn values_of_branch(condition: &Expr) -> Vec<&Expr> {
    match condition {
        Expr::BinaryOp { left, op: BinaryOperator::Custom(word), right } if word == OR_VALUE => {
            let mut values = values_of_branch(left);
            values.extend(values_of_branch(right));
            values
        }
        value => vec![value],
    }
}

/// Parses a CASE expression. Each WHEN branch may list several values.
fn parse_case(parser: &mut Parser) -> Result<Expr, ParserError> {
    let case_token = AttachedToken(parser.next_token());
    let has_operand = !parser.parse_keyword(Keyword::WHEN);
    let mut operand = None;
    if has_operand {
        operand = Some(Box::new(parser.parse_expr()?));
        parser.expect_keyword_is(Keyword::WHEN)?;
    }

    let mut conditions = Vec::new();
    loop {
        let mut condition = parser.parse_expr()?;
        while has_operand && parser.consume_token(&Token::Comma) {
            condition = clause(condition, OR_VALUE, parser.parse_expr()?);
        }
        parser.expect_keyword_is(Keyword::THEN)?;
        conditions.push(CaseWhen { condition, result: parser.parse_expr()? });
        if !parser.parse_keyword(Keyword::WHEN) {
            break;
        }
    }
    let has_else = parser.parse_keyword(Keyword::ELSE);
    let else_result = if has_else { Some(Box::new(parser.parse_expr()?)) } else { None };
    let end_token = AttachedToken(parser.expect_keyword(Keyword::END)?);
    Ok(Expr::Case { case_token, end_token, operand, conditions, else_result })
}

/// Whether `sqlparser` knows a word as a data type of some dialect.
fn is_type_name(word: &Token) -> bool {
    let parsed = Parser::new(&FlinkDialect).with_tokens(vec![word.clone()]).parse_data_type();
    parsed.is_ok_and(|data_type| !matches!(data_type, DataType::Custom(..)))
}

/// Parses `TABLE t [PARTITION BY …] [ORDER BY …]` or `MODEL m` as an argument of a table function.
fn parse_table_argument(parser: &mut Parser) -> Result<Expr, ParserError> {
    let prefix = keyword_ident(parser);
    let mut value = if parser.peek_token_ref().token == Token::LParen {
        parser.parse_prefix()?
    } else {
        name_expr(parser.parse_object_name(false)?)?
    };
    if parser.parse_keywords(&[Keyword::PARTITION, Keyword::BY]) {
        value = clause(value, "PARTITION BY", parser.parse_expr()?);
    }
    if parser.parse_keywords(&[Keyword::ORDER, Keyword::BY]) {
        let mut key = parser.parse_expr()?;
        if parser.parse_keyword(Keyword::DESC) {
            key = clause(key, "DESC", Expr::Identifier(Ident::new("")));
        } else {
            let _ = parser.parse_keyword(Keyword::ASC);
        }
        value = clause(value, "ORDER BY", key);
    }
    Ok(Expr::Prefixed { prefix, value: Box::new(value) })
}

/// Parses `MAP[key, value, …]`.
fn parse_map(parser: &mut Parser) -> Result<Expr, ParserError> {
    let prefix = keyword_ident(parser);
    parser.expect_token(&Token::LBracket)?;
    let elem = if parser.peek_token_ref().token == Token::RBracket {
        Vec::new()
    } else {
        parser.parse_comma_separated(Parser::parse_expr)?
    };
    parser.expect_token(&Token::RBracket)?;
    Ok(Expr::Prefixed { prefix, value: Box::new(Expr::Array(Array { elem, named: false })) })
}

/// Consumes the next word, and returns it as an upper-case identifier.
fn keyword_ident(parser: &mut Parser) -> Ident {
    let token = parser.next_token();
    Ident::with_span(token.span, token.token.to_string().to_ascii_uppercase())
}

fn name_expr(name: ObjectName) -> Result<Expr, ParserError> {
    let parts: Option<Vec<Ident>> = name.0.iter().map(|part| part.as_ident().cloned()).collect();
    match parts {
        Some(mut parts) if parts.len() == 1 => Ok(Expr::Identifier(parts.remove(0))),
        Some(parts) => Ok(Expr::CompoundIdentifier(parts)),
        None => Err(ParserError::ParserError(format!("expected a name, found {name}"))),
    }
}

/// Encodes `left words right` as a binary operation with a custom operator.
fn clause(left: Expr, words: &str, right: Expr) -> Expr {
    Expr::BinaryOp {
        left: Box::new(left),
        op: BinaryOperator::Custom(words.to_string()),
        right: Box::new(right),
    }
}

pub fn is_json_function(name: &str) -> bool {
    [
        "JSON_VALUE",
        "JSON_QUERY",
        "JSON_EXISTS",
        "JSON_OBJECT",
        "JSON_ARRAY",
        "JSON_OBJECTAGG",
        "JSON_ARRAYAGG",
    ]
    .iter()
    .any(|known| name.eq_ignore_ascii_case(known))
}

/// Parses a JSON function call, such as `JSON_VALUE(x, '$.a' RETURNING INT DEFAULT 1 ON EMPTY)`. Each
/// argument may be followed by clauses.
fn parse_json_function(parser: &mut Parser) -> Result<Expr, ParserError> {
    let token = parser.next_token();
    let Token::Word(word) = token.token else { return parser.expected("a JSON function", token) };
    let name = ObjectName::from(vec![word.into_ident(token.span)]);
    parser.expect_token(&Token::LParen)?;
    let mut args = Vec::new();
    if !parser.consume_token(&Token::RParen) {
        args = parser.parse_comma_separated(parse_json_argument)?;
        parser.expect_token(&Token::RParen)?;
    }
    Ok(Expr::Function(plain_call(name, args)))
}

/// Builds the call `name(args)`, without clauses such as FILTER or OVER.
pub fn plain_call(name: ObjectName, args: Vec<FunctionArg>) -> Function {
    let list = FunctionArgumentList { duplicate_treatment: None, args, clauses: Vec::new() };
    Function {
        name,
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(list),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    }
}

/// Whether an expression follows the next token, which as `KEY` is then not a column.
fn is_key_next(parser: &Parser) -> bool {
    let token = |ahead: usize| &parser.peek_nth_token_ref(ahead).token;
    match token(1) {
        // Distinguish `KEY value VALUE 1` from `key VALUE 1` and `key VALUE value`.
        Token::Word(Word { keyword: Keyword::VALUE | Keyword::NULL | Keyword::ABSENT, .. }) => match token(2)
        {
            Token::Word(Word { keyword: Keyword::VALUE, .. }) => {
                !matches!(token(3), Token::Comma | Token::RParen)
            }
            other => matches!(other, Token::Period | Token::LBracket | Token::StringConcat),
        },
        Token::Word(word) => !matches!(word.keyword, Keyword::IS | Keyword::IN | Keyword::LIKE),
        other => matches!(other, Token::SingleQuotedString(_) | Token::Number(..) | Token::LParen),
    }
}

fn parse_json_argument(parser: &mut Parser) -> Result<FunctionArg, ParserError> {
    let has_key = is_key_next(parser) && parser.parse_keyword(Keyword::KEY);
    let first = parser.parse_expr()?;
    if parser.parse_keyword(Keyword::VALUE) {
        let value = parser.parse_expr()?;
        let arg = FunctionArgExpr::Expr(parse_json_clauses(parser, value)?);
        return Ok(FunctionArg::ExprNamed { name: first, arg, operator: FunctionArgOperator::Value });
    }
    if has_key {
        return parser.expected("VALUE", parser.peek_token());
    }
    Ok(FunctionArg::Unnamed(FunctionArgExpr::Expr(parse_json_clauses(parser, first)?)))
}

fn parse_json_clauses(parser: &mut Parser, mut expr: Expr) -> Result<Expr, ParserError> {
    loop {
        let Token::Word(Word { value, quote_style: None, .. }) = &parser.peek_token_ref().token else {
            return Ok(expr);
        };
        match value.to_ascii_uppercase().as_str() {
            "RETURNING" => {
                parser.advance_token();
                expr = clause(expr, "RETURNING", Expr::Identifier(parser.parse_identifier()?));
            }
            "DEFAULT" => {
                parser.advance_token();
                let default = parser.parse_expr()?;
                parser.expect_keyword_is(Keyword::ON)?;
                let on = keyword_ident(parser);
                expr = clause(expr, "DEFAULT", clause(default, "ON", Expr::Identifier(on)));
            }
            "NULL" | "ERROR" | "EMPTY" | "TRUE" | "FALSE" | "UNKNOWN" | "ABSENT" | "WITH" | "WITHOUT" => {
                expr = parse_keyword_clause(parser, expr)?;
            }
            _ => return Ok(expr),
        }
    }
}

/// Parses a clause such as `NULL ON EMPTY` or `WITHOUT ARRAY WRAPPER`. The last word becomes the operand, and
/// the preceding words the operator.
fn parse_keyword_clause(parser: &mut Parser, expr: Expr) -> Result<Expr, ParserError> {
    let mut words = Vec::new();
    loop {
        let token = parser.peek_token();
        let Token::Word(Word { quote_style: None, .. }) = &token.token else {
            return parser.expected("ON or WRAPPER", token);
        };
        let word = keyword_ident(parser);
        let is_last = word.value == "WRAPPER" || words.last().is_some_and(|w| w == "ON");
        if is_last {
            return Ok(clause(expr, &words.join(" "), Expr::Identifier(word)));
        }
        if words.len() == 4 {
            return parser.expected("ON or WRAPPER", token);
        }
        words.push(word.value);
    }
}
