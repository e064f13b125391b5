//! Job specs and catalogs store SQL text, so the statements that a release accepted can still be planned.
//! `sql/tests/cases/functions` has the expressions.

use streamkeeper_sql::config;
use streamkeeper_sql::session::Session;
use streamkeeper_sql_parser::parser::parse_script;

#[test]
fn released_statements_can_still_be_planned() {
    let text = include_str!("../released/86eee26/program.sql");
    let mut session = Session::new(config::new());
    for statement in parse_script(text).unwrap_or_else(|error| panic!("{}", error.render(text, None))) {
        if let Err(error) = session.execute(&statement.node) {
            panic!("{}", error.render(text, None));
        }
    }
}
