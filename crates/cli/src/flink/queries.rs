//! Extracts the queries that can be compared without writing output: a script's SELECTs, and the queries of
//! its INSERTs.
//!
//! Invariant: the remaining text keeps its position, so source locations still refer to the original script.

use std::ops::Range;

use streamkeeper_node::sql::scan::{InputToken, Kind, pieces};
use streamkeeper_sql::parser::{Spanned, Statement};

/// Reduces each INSERT in the script to its query, by blanking out the surrounding text.
pub(super) fn only_queries(script: &str, statements: &[Spanned<Statement>]) -> String {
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
        for range in around_queries(source) {
            let range = statement.span.start + range.start..statement.span.start + range.end;
            let blank: String =
                text[range.clone()].bytes().map(|b| if b == b'\n' { '\n' } else { ' ' }).collect();
            text.replace_range(range, &blank);
        }
    }
    text
}

/// The start offsets of the queries in a sequence of INSERTs.
pub(super) fn queries(source: &str) -> Vec<usize> {
    let mut ends: Vec<usize> = around_queries(source).into_iter().step_by(2).map(|range| range.end).collect();
    ends.pop();
    ends
}

/// The non-query ranges in a sequence of INSERTs: before and after each query, and the rest. A query's
/// closing `;` is excluded.
fn around_queries(source: &str) -> Vec<Range<usize>> {
    let pieces: Vec<InputToken<'_>> = pieces(source).filter(|piece| piece.kind != Kind::Comment).collect();
    let (mut ranges, mut from, mut at) = (Vec::new(), 0, 0);
    while let Some(insert) = (at..pieces.len()).find(|at| pieces[*at].is("INSERT")) {
        let query = begin_of_query(&pieces, insert);
        let start = pieces.get(query).map_or(source.len(), |piece| piece.start);
        ranges.push(from..start);
        let end = end_of_query(&pieces, query);
        let semicolon = (end..pieces.len()).find(|at| pieces[*at].kind == Kind::Semicolon);
        // ON CONFLICT affects how rows are written, not which rows the query returns.
        let behind = pieces.get(end).map_or(source.len(), |piece| piece.start);
        let semicolon_at = semicolon.map_or(source.len(), |at| pieces[at].start);
        ranges.push(behind..semicolon_at);
        from = semicolon.map_or(source.len(), |at| pieces[at].end());
        at = semicolon.map_or(pieces.len(), |at| at + 1);
    }
    ranges.push(from..source.len());
    ranges
}

/// The index of the token after `INSERT INTO name [PARTITION (…)] [(columns)]`.
fn begin_of_query(pieces: &[InputToken<'_>], insert: usize) -> usize {
    // Skip INTO or OVERWRITE, and the first part of the name.
    let mut at = insert + 3;
    while pieces.get(at).is_some_and(|piece| piece.text == ".") {
        at += 2;
    }
    if pieces.get(at).is_some_and(|piece| piece.is("PARTITION")) {
        at = behind_brackets(pieces, at + 1);
    }
    let mut inner = at;
    while pieces.get(inner).is_some_and(|piece| piece.text == "(") {
        inner += 1;
    }
    let begins = |piece: &InputToken<'_>| ["SELECT", "WITH", "VALUES"].iter().any(|word| piece.is(word));
    if inner > at && !pieces.get(inner).is_some_and(begins) { behind_brackets(pieces, at) } else { at }
}

fn behind_brackets(pieces: &[InputToken<'_>], open: usize) -> usize {
    let mut depth = 0usize;
    for (at, piece) in pieces.iter().enumerate().skip(open) {
        match piece.text {
            "(" => depth += 1,
            ")" => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            return at + 1;
        }
    }
    pieces.len()
}

/// The index of the token after a query: `;` or `ON CONFLICT`.
fn end_of_query(pieces: &[InputToken<'_>], query: usize) -> usize {
    let ends = |at: &usize| {
        let is_conflict = pieces[*at].is("ON") && pieces.get(at + 1).is_some_and(|next| next.is("CONFLICT"));
        pieces[*at].kind == Kind::Semicolon || is_conflict
    };
    (query..pieces.len()).find(ends).unwrap_or(pieces.len())
}

#[cfg(test)]
mod tests {
    use streamkeeper_sql::parser::parse_script;

    use super::*;

    #[test]
    fn extracted_queries_keep_their_source_positions() {
        let script = "SET 'a' = 'b';\nINSERT INTO c.`d;` /* x */ PARTITION (k = 'v') (a, b)\n  SELECT 1, 2 FROM t ON CONFLICT DO NOTHING;\n\
            EXECUTE STATEMENT SET BEGIN INSERT INTO a (SELECT 3); INSERT OVERWRITE b WITH t AS (SELECT 1) SELECT * FROM t; END;\n\
            BEGIN STATEMENT SET; INSERT INTO a VALUES (4); END; SELECT 'INSERT INTO'";
        let statements = parse_script(script).expect("SQL");
        let text = only_queries(script, &statements);
        assert_eq!(text.len(), script.len());
        let found: Vec<_> = parse_script(&text)
            .expect("SQL")
            .into_iter()
            .map(|one| {
                assert_eq!(text[one.span.clone()], script[one.span.clone()]);
                text[one.span].to_owned()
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
        assert_eq!(found, expected);
    }
}
