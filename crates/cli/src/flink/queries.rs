//! Extracts the queries that can be compared without writing output: a script's SELECTs, and the queries of
//! its INSERTs.
//!
//! Invariant: the remaining text keeps its position, so source locations still refer to the original script.

use std::ops::Range;

use streamkeeper_node::sql::scan::{InputToken, Kind, pieces};
use streamkeeper_sql_parser::parser::{Spanned, Statement};

/// Reduces each INSERT in the script to its query, by blanking out the surrounding text.
pub(super) fn reduce_inserts_to_queries(script: &str, statements: &[Spanned<Statement>]) -> String {
    let mut text = script.to_owned();
    for statement in statements {
        let is_insert = match &statement.node {
            Statement::Insert(_) | Statement::StatementSet(_) => true,
            Statement::Execute(inner) => matches!(**inner, Statement::Insert(_)),
            _ => false,
        };
        if !is_insert {
            continue;
        }
        let source = script.get(statement.span.clone()).unwrap_or_default();
        for range in non_query_ranges(source) {
            let range = statement.span.start + range.start..statement.span.start + range.end;
            let blank: String =
                text[range.clone()].bytes().map(|b| if b == b'\n' { '\n' } else { ' ' }).collect();
            text.replace_range(range, &blank);
        }
    }
    text
}

/// The start offsets of the queries in a sequence of INSERTs.
pub(super) fn query_offsets(source: &str) -> Vec<usize> {
    let mut ends: Vec<usize> =
        non_query_ranges(source).into_iter().step_by(2).map(|range| range.end).collect();
    ends.pop();
    ends
}

/// The byte ranges of a sequence of INSERTs that are not part of any query. The `;` that ends a query is not
/// in any range.
fn non_query_ranges(source: &str) -> Vec<Range<usize>> {
    let tokens: Vec<InputToken<'_>> = pieces(source).filter(|token| token.kind != Kind::Comment).collect();
    let mut ranges = Vec::new();
    let mut range_start = 0;
    let mut index = 0;
    while let Some(insert) = (index..tokens.len()).find(|index| tokens[*index].is("INSERT")) {
        let query_index = start_of_query(&tokens, insert);
        let start = tokens.get(query_index).map_or(source.len(), |token| token.start);
        ranges.push(range_start..start);

        let end = end_of_query(&tokens, query_index);
        let semicolon = (end..tokens.len()).find(|index| tokens[*index].kind == Kind::Semicolon);
        // Exclude ON CONFLICT: it affects how rows are written, not which rows the query returns.
        let query_end = tokens.get(end).map_or(source.len(), |token| token.start);
        let semicolon_at = semicolon.map_or(source.len(), |index| tokens[index].start);
        ranges.push(query_end..semicolon_at);
        range_start = semicolon.map_or(source.len(), |index| tokens[index].end());
        index = semicolon.map_or(tokens.len(), |index| index + 1);
    }
    ranges.push(range_start..source.len());
    ranges
}

/// The index of the token after `INSERT INTO name [PARTITION (…)] [(columns)]`.
fn start_of_query(tokens: &[InputToken<'_>], insert: usize) -> usize {
    // Skip INTO or OVERWRITE, and the first part of the name.
    let mut index = insert + 3;
    while tokens.get(index).is_some_and(|token| token.text == ".") {
        index += 2;
    }
    if tokens.get(index).is_some_and(|token| token.is("PARTITION")) {
        index = skip_parentheses(tokens, index + 1);
    }

    // Skip a column list, but not a parenthesized query.
    let mut inner = index;
    while tokens.get(inner).is_some_and(|token| token.text == "(") {
        inner += 1;
    }
    let starts_query =
        |token: &InputToken<'_>| ["SELECT", "WITH", "VALUES"].iter().any(|word| token.is(word));
    if inner > index && !tokens.get(inner).is_some_and(starts_query) {
        skip_parentheses(tokens, index)
    } else {
        index
    }
}

fn skip_parentheses(tokens: &[InputToken<'_>], open: usize) -> usize {
    let mut depth = 0usize;
    for (index, token) in tokens.iter().enumerate().skip(open) {
        match token.text {
            "(" => depth += 1,
            ")" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            return index + 1;
        }
    }
    tokens.len()
}

/// The index of the token that follows a query: its `;`, or the start of `ON CONFLICT`.
fn end_of_query(tokens: &[InputToken<'_>], query: usize) -> usize {
    let ends_query = |index: &usize| {
        let is_conflict =
            tokens[*index].is("ON") && tokens.get(index + 1).is_some_and(|next| next.is("CONFLICT"));
        tokens[*index].kind == Kind::Semicolon || is_conflict
    };
    (query..tokens.len()).find(ends_query).unwrap_or(tokens.len())
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql_parser::parser::parse_script;

    use super::*;

    #[test]
    fn extracted_queries_keep_their_source_positions() {
        let script = "SET 'a' = 'b';\nINSERT INTO c.`d;` /* x */ PARTITION (k = 'v') (a, b)\n  SELECT 1, 2 FROM t ON CONFLICT DO NOTHING;\n\
            EXECUTE STATEMENT SET BEGIN INSERT INTO a (SELECT 3); INSERT OVERWRITE b WITH t AS (SELECT 1) SELECT * FROM t; END;\n\
            BEGIN STATEMENT SET; INSERT INTO a VALUES (4); END; SELECT 'INSERT INTO'";
        let statements = parse_script(script).expect("script should parse");
        let text = reduce_inserts_to_queries(script, &statements);
        assert_eq!(text.len(), script.len());
        let extracted: Vec<_> = parse_script(&text)
            .expect("script should parse")
            .into_iter()
            .map(|statement| {
                assert_eq!(text[statement.span.clone()], script[statement.span.clone()]);
                text[statement.span].to_owned()
            })
            .collect();
        let expected = [
            "SET 'a' = 'b'",
            "SELECT 1, 2 FROM t",
            "(SELECT 3)",
            "WITH t AS (SELECT 1) SELECT * FROM t",
            "VALUES (4)",
            "SELECT 'INSERT INTO'",
        ];
        assert_eq!(extracted, expected);
    }
}
