//! Queries give what PostgreSQL gives.

use crate::support::{Client, server};

/// Quotients and roots have other numbers of decimals.
fn is_same(given: &str, expected: &str) -> bool {
    let is_close = |(one, other): (&str, &str)| match (one.parse::<f64>(), other.parse::<f64>()) {
        (Ok(a), Ok(b)) if one.contains('.') && other.contains('.') => (a - b).abs() <= 1e-12 * b.abs(),
        _ => one == other,
    };
    given.split('|').count() == expected.split('|').count()
        && given.split('|').zip(expected.split('|')).all(is_close)
}

#[test]
fn names_rows_and_errors_are_those_of_postgresql() {
    let server = server(1, 1);
    let (mut client, mut count) = (Client::new(&server), 0);
    for case in include_str!("answers.txt").split("\n\n").skip(1) {
        let (query, expected) = case.trim_end_matches('\n').split_once('\n').unwrap();
        let mut given = client.query(query);
        // The names of the columns come before an error of a row.
        given.drain(..given.iter().position(|line| line.starts_with("ERROR")).unwrap_or(0));
        let are_same = given.len() == expected.lines().count()
            && given.iter().zip(expected.lines()).all(|(one, other)| is_same(one, other));
        assert!(are_same, "{query}\n{}\nin the place of\n{expected}", given.join("\n"));
        count += 1;
    }
    assert!(count > 50);
}
