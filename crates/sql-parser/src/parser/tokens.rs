//! Tokenizes SQL text for `sqlparser`: removes comments, rewrites Flink-specific syntax, and rejects tokens
//! that Flink does not have.
//!
//! The rewrites cover table hints (`t /*+ OPTIONS(…) */ AS x` becomes `t AS x WITH (OPTIONS(…))`), the target
//! types of casts (one token each, see [`super::data_type`]), `U&'…'`, `E'…'`, `N'…'` and `_UTF16'…'` (plain
//! strings), `TRIM(LEADING FROM …)` (the trimmed character is made explicit), and `WITHIN` of MATCH_RECOGNIZE
//! (appended to the pattern as a symbol). Every new token keeps the span of the text that it replaces.

use sqlparser::keywords::Keyword;
use sqlparser::tokenizer::{Location, Span, Token, TokenWithSpan, Tokenizer, Whitespace, Word};

use super::dialect::{FlinkDialect, is_json_function};
use super::types::parse_type;
use super::{keywords, match_subquery, short_queries};
use crate::error::{ErrorKind, SqlError};

/// Prefix of the pattern symbol that encodes the WITHIN clause.
pub const WITHIN: &str = "WITHIN ";

/// Tokenizes the text, and drops white space and comments. Hints are retained as comment tokens.
pub fn tokenize(text: &str) -> Result<Vec<TokenWithSpan>, SqlError> {
    let tokens = raw_tokens(text)?;
    let mut out = Vec::with_capacity(tokens.len());
    for token in tokens {
        match &token.token {
            Token::Whitespace(Whitespace::MultiLineComment(text)) if text.starts_with('+') => out.push(token),
            Token::Whitespace(_) | Token::EOF => {}
            // Flink has no shift operators, so `>>` closes two nested types.
            Token::ShiftRight => {
                let mut middle = token.span.start;
                middle.column += 1;
                out.push(TokenWithSpan::new(Token::Gt, Span::new(token.span.start, middle)));
                out.push(TokenWithSpan::new(Token::Gt, Span::new(middle, token.span.end)));
            }
            _ => out.push(token),
        }
    }
    Ok(out)
}

/// Tokenizes the text, including white space. `sqlparser` stops at the period of `a[1]._f`, because it
/// expects a number there. Tokenizing then resumes after the period.
fn raw_tokens(text: &str) -> Result<Vec<TokenWithSpan>, SqlError> {
    let mut tokens = Vec::new();
    let mut rest = text;
    let mut origin = Location::new(1, 1);
    loop {
        let to_absolute = |at: Location| match at.line {
            1 => Location::new(origin.line, origin.column + at.column - 1),
            line => Location::new(origin.line + line - 1, at.column),
        };
        let first = tokens.len();
        let result = Tokenizer::new(&FlinkDialect, rest).tokenize_with_location_into_buf(&mut tokens);
        for token in &mut tokens[first..] {
            token.span = Span::new(to_absolute(token.span.start), to_absolute(token.span.end));
        }
        let Err(error) = result else { return Ok(tokens) };
        let at = to_absolute(error.location);
        let field = text_from(rest, error.location).and_then(|text| text.strip_prefix('.'));
        let Some(field) = field.filter(|field| field.starts_with('_')) else {
            return Err(SqlError::new(ErrorKind::Parse, tokenizer_error_message(&error.message))
                .at(Span::new(at, at)));
        };
        (rest, origin) = (field, Location::new(at.line, at.column + 1));
        tokens.push(TokenWithSpan::new(Token::Period, Span::new(at, origin)));
    }
}

/// The suffix of `text` that starts at the location `at`.
fn text_from(text: &str, at: Location) -> Option<&str> {
    let line = text.splitn(at.line as usize, '\n').last()?;
    let (start, _) = line.char_indices().nth((at.column as usize).checked_sub(1)?)?;
    Some(&line[start..])
}

fn tokenizer_error_message(message: &str) -> String {
    match message {
        m if m.starts_with("Unterminated string literal") => {
            "this string has no closing quote (')".to_string()
        }
        m if m.starts_with("Unterminated encoded string literal") => {
            "this E'…' string has an invalid escape sequence, or no closing quote (')".to_string()
        }
        m if m.contains("EOF while in a multi-line comment") => "this comment has no closing */".to_string(),
        m if m.starts_with("Expected close delimiter '`'") => {
            "this identifier has no closing backtick (`)".to_string()
        }
        m => m.to_string(),
    }
}

/// Rewrites the Flink-specific syntax in one statement's tokens to forms that `sqlparser` accepts.
pub(crate) fn rewrite(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>, SqlError> {
    let mut tokens = normalize_strings(tokens)?;
    keywords::resolve(&mut tokens);
    let tokens = short_queries::expand(collapse_types(tokens)?);
    let tokens = match_subquery::wrap(move_within_clauses(tokens));
    rewrite_hints(tokens)
}

pub fn is_word(token: &TokenWithSpan, word: &str) -> bool {
    matches!(&token.token, Token::Word(Word { value, quote_style: None, .. }) if value.eq_ignore_ascii_case(word))
}

fn word_at(tokens: &[TokenWithSpan], at: usize, word: &str) -> bool {
    tokens.get(at).is_some_and(|t| is_word(t, word))
}

/// Builds an unquoted word token that `sqlparser` does not treat as a keyword.
pub(super) fn raw_word(value: String, span: Span) -> TokenWithSpan {
    TokenWithSpan::new(Token::Word(Word { value, quote_style: None, keyword: Keyword::NoKeyword }), span)
}

/// Converts Flink's string literal forms to plain strings, and rejects the tokens of other dialects.
fn normalize_strings(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>, SqlError> {
    let mut out: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    let mut tokens = tokens.into_iter().peekable();
    while let Some(TokenWithSpan { token, span }) = tokens.next() {
        let token = match token {
            Token::NationalStringLiteral(text) | Token::EscapedStringLiteral(text) => {
                Token::SingleQuotedString(text)
            }
            Token::UnicodeStringLiteral(mut text) => {
                if tokens.peek().is_some_and(|t| is_word(t, "UESCAPE")) {
                    tokens.next();
                    let escape = tokens.next();
                    text = unescape(&text, escape.as_ref()).ok_or_else(|| {
                        SqlError::parse("UESCAPE takes one character, as in UESCAPE '!'", span)
                    })?;
                }
                Token::SingleQuotedString(text)
            }
            Token::Word(Word { value, quote_style: None, .. })
                if value.starts_with('_')
                    && tokens.peek().is_some_and(|t| matches!(t.token, Token::SingleQuotedString(_))) =>
            {
                let charset = value.to_ascii_uppercase();
                if !matches!(charset.as_str(), "_UTF8" | "_UTF16" | "_UTF16LE" | "_UTF32") {
                    return Err(SqlError::parse(format!("unknown character set {value}"), span));
                }
                continue;
            }
            token => token,
        };
        reject_unsupported_token(&token, span)?;
        let token = TokenWithSpan::new(token, span);
        if is_word(&token, "FROM") && ends_with_trim_side(&out) {
            out.push(TokenWithSpan::new(Token::SingleQuotedString(" ".into()), span));
        }
        out.push(token);
    }
    Ok(out)
}

/// Whether the tokens end with `TRIM(LEADING`, `TRIM(TRAILING` or `TRIM(BOTH`.
fn ends_with_trim_side(tokens: &[TokenWithSpan]) -> bool {
    let [.., trim, open, side] = tokens else { return false };
    is_word(trim, "TRIM")
        && open.token == Token::LParen
        && ["LEADING", "TRAILING", "BOTH"].iter().any(|word| is_word(side, word))
}

/// Decodes the Unicode escapes `\xxxx` and `\+xxxxxx`. The character in `escape` takes the place of the
/// backslash. Returns `None` if `escape` is not a string literal of one character.
fn unescape(text: &str, escape: Option<&TokenWithSpan>) -> Option<String> {
    let Token::SingleQuotedString(escape) = &escape?.token else { return None };
    let mut escapes = escape.chars();
    let (escape, None) = (escapes.next()?, escapes.next()) else { return None };
    let mut out = String::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c != escape {
            out.push(c);
        } else if chars.next_if_eq(&escape).is_some() {
            out.push(escape);
        } else {
            let digits = if chars.next_if_eq(&'+').is_some() { 6 } else { 4 };
            let code: String = chars.by_ref().take(digits).collect();
            out.push(char::from_u32(u32::from_str_radix(&code, 16).ok()?)?);
        }
    }
    Some(out)
}

/// The error message for a character that starts no token. Word processors and web pages often substitute
/// such characters for ASCII ones.
fn unexpected_character_message(found: char) -> String {
    let hint = match found {
        '‘' | '’' | '‚' | '′' | '´' => "enclose strings in straight quotes ('…')",
        '“' | '”' | '„' | '″' | '«' | '»' => {
            "enclose strings in straight single quotes ('…') and identifiers in backticks (`…`)"
        }
        '‐' | '‑' | '–' | '—' | '−' => {
            "use an ASCII minus sign (-), or two (--) to start a comment"
        }
        '，' | '；' | '（' | '）' | '：' | '＝' => "use the equivalent ASCII character",
        _ => "remove it",
    };
    let is_invisible =
        found.is_control() || matches!(found, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    match is_invisible {
        true => {
            format!("Flink SQL does not allow the invisible character U+{:04X}; {hint}", u32::from(found))
        }
        false => format!("Flink SQL does not support {found}; {hint}"),
    }
}

/// Rejects the tokens that `sqlparser` accepts for other databases.
fn reject_unsupported_token(token: &Token, span: Span) -> Result<(), SqlError> {
    let hint = match token {
        Token::DoubleQuotedString(_) => "enclose strings in 'single quotes' and identifiers in `backticks`",
        Token::Char(found) => return Err(SqlError::parse(unexpected_character_message(*found), span)),
        Token::DoubleColon => "use CAST(… AS …)",
        Token::DoubleEq => "use =",
        Token::Spaceship => "use IS NOT DISTINCT FROM",
        Token::DuckIntDiv => "/ truncates the quotient of integers",
        Token::Assignment => "name an argument with =>, or a column with AS",
        Token::ShiftLeft => "multiply by POWER(2, n)",
        Token::Overlap => "use AND for conditions, or ARRAY_INTERSECT for arrays",
        Token::Ampersand => "use AND for conditions; there are no bitwise operators",
        Token::Sharp | Token::DoubleSharp => "start a comment with --",
        Token::Tilde => "use REGEXP(s, 'pattern')",
        Token::TildeAsterisk => "use REGEXP(s, '(?i)pattern')",
        Token::ExclamationMark => "use NOT",
        Token::ExclamationMarkTilde => "use NOT REGEXP(s, 'pattern')",
        Token::ExclamationMarkTildeAsterisk => "use NOT REGEXP(s, '(?i)pattern')",
        Token::DoubleTilde => "use LIKE",
        Token::DoubleTildeAsterisk => "use LOWER(…) LIKE …",
        Token::AtSign | Token::AtAt => {
            "there are no variables; enclose a name that contains @ in `backticks`"
        }
        Token::Arrow | Token::HashArrow => "use JSON_QUERY(s, '$.key') for JSON, or r.field for a ROW",
        Token::LongArrow | Token::HashLongArrow => "use JSON_VALUE(s, '$.key')",
        Token::AtArrow | Token::ArrowAt => "use ARRAY_CONTAINS for arrays, or JSON_EXISTS for JSON",
        Token::VerticalBarRightAngleBracket => "chain queries with WITH",
        Token::CaretAt => "use STARTSWITH(s, 'prefix')",
        Token::Backslash => "write a quote in a string as two quotes ('it''s')",
        Token::CustomBinaryOperator(_) => "SHOW FUNCTIONS lists the functions that may replace it",
        Token::DollarQuotedString(_) => "enclose strings in 'single quotes'",
        _ => return Ok(()),
    };
    Err(SqlError::parse(format!("Flink SQL does not support {token}; {hint}"), span))
}

/// Collapses each type after `CAST(… AS` and `RETURNING` into one token.
fn collapse_types(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>, SqlError> {
    let mut out: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    // For each open bracket, the keyword that introduces a type inside it, if any.
    let mut type_keywords: Vec<Option<&str>> = Vec::new();
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        at += 1;
        out.push(token.clone());
        match &token.token {
            Token::LParen => {
                let function = out.len().checked_sub(2).and_then(|i| out.get(i));
                type_keywords.push(function.and_then(type_keyword));
            }
            Token::LBracket => type_keywords.push(None),
            Token::RParen | Token::RBracket => {
                type_keywords.pop();
            }
            Token::Word(_) => {
                if let Some(Some(keyword)) = type_keywords.last()
                    && is_word(token, keyword)
                    && (*keyword == "AS" || ends_json_operand(&tokens[at - 2]))
                {
                    let (data_type, end) = parse_type(&tokens, at)?;
                    let span = tokens[at].span.union(&tokens[end - 1].span);
                    out.push(raw_word(data_type.to_string(), span));
                    at = end;
                }
            }
            _ => {}
        }
    }
    Ok(out)
}

/// Whether a token can end an operand of a JSON function, so that a following RETURNING is not a column.
fn ends_json_operand(token: &TokenWithSpan) -> bool {
    match &token.token {
        Token::Word(word) => !matches!(word.keyword, Keyword::KEY | Keyword::VALUE),
        other => matches!(
            other,
            Token::SingleQuotedString(_) | Token::Number(..) | Token::RParen | Token::RBracket
        ),
    }
}

/// The keyword that precedes a type in the arguments of `function`, if any.
fn type_keyword(function: &TokenWithSpan) -> Option<&'static str> {
    let Token::Word(Word { value, quote_style: None, .. }) = &function.token else { return None };
    if value.eq_ignore_ascii_case("CAST") || value.eq_ignore_ascii_case("TRY_CAST") {
        Some("AS")
    } else {
        is_json_function(value).then_some("RETURNING")
    }
}

/// Moves the `WITHIN INTERVAL …` that follows `PATTERN (…)` into the pattern.
fn move_within_clauses(tokens: Vec<TokenWithSpan>) -> Vec<TokenWithSpan> {
    if !tokens.iter().any(|t| is_word(t, "WITHIN")) {
        return tokens;
    }
    let mut out: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        let is_clause = is_word(token, "WITHIN") && word_at(&tokens, at + 1, "INTERVAL");
        if is_clause && matches!(out.last(), Some(t) if t.token == Token::RParen) {
            let end = (at..tokens.len()).find(|i| word_at(&tokens, *i, "DEFINE")).unwrap_or(tokens.len());
            let text: Vec<String> = tokens[at + 1..end].iter().map(|t| t.token.to_string()).collect();
            let word = raw_word(format!("{WITHIN}{}", text.join(" ")), token.span);
            let close = out.len() - 1;
            out.insert(close, word);
            at = end;
            continue;
        }
        out.push(token.clone());
        at += 1;
    }
    out
}

/// Rewrites `/*+ … */` after a table name to `WITH (…)` after its alias. Hints after SELECT remain comments.
fn rewrite_hints(tokens: Vec<TokenWithSpan>) -> Result<Vec<TokenWithSpan>, SqlError> {
    if !tokens.iter().any(|t| matches!(t.token, Token::Whitespace(_))) {
        return Ok(tokens);
    }
    let mut out: Vec<TokenWithSpan> = Vec::with_capacity(tokens.len());
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        at += 1;
        let Token::Whitespace(Whitespace::MultiLineComment(text)) = &token.token else {
            out.push(token.clone());
            continue;
        };
        if out.last().is_some_and(|t| is_word(t, "SELECT")) {
            out.push(token.clone());
            continue;
        }
        let end = end_of_alias(&tokens, at);
        out.extend_from_slice(&tokens[at..end]);
        at = end;
        let inner = tokenize(&text[1..]).map_err(|mut e| {
            e.location = None;
            e.at(token.span)
        })?;
        let with = Word { value: "WITH".to_string(), quote_style: None, keyword: Keyword::WITH };
        out.push(TokenWithSpan::new(Token::Word(with), token.span));
        out.push(TokenWithSpan::new(Token::LParen, token.span));
        out.extend(inner.into_iter().map(|t| TokenWithSpan::new(t.token, token.span)));
        out.push(TokenWithSpan::new(Token::RParen, token.span));
    }
    Ok(out)
}

/// The position after the `[FOR SYSTEM_TIME AS OF …] [[AS] alias [(columns)]]` that starts at `at`.
fn end_of_alias(tokens: &[TokenWithSpan], at: usize) -> usize {
    let mut end = at;
    if word_at(tokens, end, "FOR") && word_at(tokens, end + 1, "SYSTEM_TIME") {
        end += 4;
        // Skip the AS OF expression: a possibly qualified column name, or a function call.
        while matches!(tokens.get(end + 1).map(|t| &t.token), Some(Token::Period)) {
            end += 2;
        }
        end = skip_parens(tokens, end + 1);
    }
    let has_as = word_at(tokens, end, "AS");
    let name = if has_as { end + 1 } else { end };
    let is_alias = match tokens.get(name).map(|t| &t.token) {
        Some(Token::Word(word)) => has_as || word.quote_style.is_some() || !ends_table(word),
        _ => false,
    };
    // Without an alias, a column list belongs to the statement: `INSERT INTO t /*+ … */ (columns)`.
    if is_alias { skip_parens(tokens, name + 1) } else { end.min(tokens.len()) }
}

fn skip_parens(tokens: &[TokenWithSpan], at: usize) -> usize {
    let mut end = at.min(tokens.len());
    let mut depth = 0usize;
    while let Some(token) = tokens.get(end) {
        match token.token {
            Token::LParen => depth += 1,
            Token::RParen if depth > 0 => depth -= 1,
            _ if depth == 0 => break,
            _ => {}
        }
        end += 1;
        if depth == 0 {
            break;
        }
    }
    end
}

/// Whether the word is a keyword that can follow a table name, and so is not an alias.
pub(super) fn ends_table(word: &Word) -> bool {
    sqlparser::keywords::RESERVED_FOR_TABLE_ALIAS.contains(&word.keyword)
        || matches!(word.keyword, Keyword::SELECT | Keyword::VALUES | Keyword::PARTITION)
}
