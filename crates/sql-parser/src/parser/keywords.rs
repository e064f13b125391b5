//! Decides from its neighbours whether a word that Flink does not reserve is a keyword or a name.
//!
//! `sqlparser` reserves words for the clauses of other dialects. Such a word stays a keyword only where it starts
//! its clause, which `dialect_check` then rejects by name.

use sqlparser::keywords::{Keyword, RESERVED_FOR_TABLE_ALIAS};
use sqlparser::tokenizer::{Token, TokenWithSpan};

/// What the commas inside a pair of parentheses separate, judging by the tokens so far.
#[derive(Clone, Copy, PartialEq, Eq)]
enum List {
    Arguments,
    /// Sort keys, or the arguments after a table argument with ORDER BY.
    SortKeys,
    Query,
}

/// Sets the keyword of each word whose meaning depends on its position. The text of the tokens stays the same.
pub(super) fn resolve(tokens: &mut [TokenWithSpan]) {
    let mut open_lists = Vec::new();
    for at in 0..tokens.len() {
        let (before, rest) = tokens.split_at_mut(at);
        let Some((current, after)) = rest.split_first_mut() else { break };
        let previous = before.last().map_or(&Token::EOF, |token| &token.token);
        let next = after.first().map_or(&Token::EOF, |token| &token.token);

        match &mut current.token {
            Token::LParen => open_lists.push(List::Arguments),
            Token::RParen => _ = open_lists.pop(),
            Token::Word(word) if matches!(word.keyword, Keyword::SELECT | Keyword::ORDER) => {
                if let Some(list @ List::Arguments) = open_lists.last_mut() {
                    *list = if word.keyword == Keyword::SELECT { List::Query } else { List::SortKeys };
                }
            }
            Token::Word(word) if word.quote_style.is_none() && word.value.eq_ignore_ascii_case("MODEL") => {
                let is_in_arguments = match open_lists.last() {
                    Some(List::Arguments) => true,
                    Some(List::SortKeys) => !matches!(keyword_of(next), Keyword::ASC | Keyword::DESC),
                    Some(List::Query) | None => false,
                };
                let starts_argument =
                    is_in_arguments && matches!(previous, Token::LParen | Token::Comma | Token::RArrow);
                // The argument `MODEL m` has the grammar of `TABLE t`.
                word.keyword =
                    if starts_argument && is_whole_name(after) { Keyword::TABLE } else { Keyword::NoKeyword };
            }
            Token::Word(word) if is_name(previous, word.keyword, next) => word.keyword = Keyword::NoKeyword,
            _ => {}
        }
    }
}

pub(super) fn keyword_of(token: &Token) -> Keyword {
    match token {
        Token::Word(word) => word.keyword,
        _ => Keyword::NoKeyword,
    }
}

/// Whether a keyword of `sqlparser` is a name between these tokens.
fn is_name(previous: &Token, keyword: Keyword, next: &Token) -> bool {
    match keyword {
        Keyword::ANALYZE | Keyword::BEFORE | Keyword::CHANGES | Keyword::OUTPUT | Keyword::RETURNING => true,
        Keyword::TOP => !matches!(next, Token::Number(..)),
        Keyword::VIEW => keyword_of(previous) != Keyword::LATERAL,
        Keyword::CLUSTER | Keyword::DISTRIBUTE | Keyword::SORT => keyword_of(next) != Keyword::BY,
        Keyword::IGNORE | Keyword::RESPECT => keyword_of(next) != Keyword::NULLS,
        // Flink reads `t ANTI JOIN u` as an inner join with an alias, which is probably not intended.
        Keyword::ANTI | Keyword::ASOF | Keyword::SEMI => keyword_of(next) != Keyword::JOIN,
        Keyword::DIV
        | Keyword::EXCLUDE
        | Keyword::FORMAT
        | Keyword::GLOB
        | Keyword::MATCH_CONDITION
        | Keyword::OPERATOR
        | Keyword::PREWHERE
        | Keyword::REGEXP
        | Keyword::SAMPLE
        | Keyword::SETTINGS
        | Keyword::XOR => can_follow_alias(next),
        _ => false,
    }
}

fn can_follow_alias(token: &Token) -> bool {
    match token {
        Token::Word(word) => {
            word.keyword == Keyword::FROM || RESERVED_FOR_TABLE_ALIAS.contains(&word.keyword)
        }
        other => matches!(other, Token::Comma | Token::RParen | Token::SemiColon | Token::EOF),
    }
}

/// Whether the tokens start with a name that is qualified or ends an argument.
fn is_whole_name(tokens: &[TokenWithSpan]) -> bool {
    let [name, end, ..] = tokens else { return false };
    matches!(name.token, Token::Word(_)) && matches!(end.token, Token::Period | Token::Comma | Token::RParen)
}
