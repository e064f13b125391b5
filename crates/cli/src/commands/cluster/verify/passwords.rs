//! Supplies the passwords of a job's script, which the cluster returns only encrypted or redacted.

use std::cell::Cell;

use streamkeeper_cluster::with_supplied_secrets;
use streamkeeper_connectors::resolution::resolve;
use streamkeeper_coordination::config::secret::KEY_ENV;
use streamkeeper_mirror::{SOURCE_PASSWORD_VARIABLE, TARGET_PASSWORD_VARIABLE};
use streamkeeper_sql_parser::parser::{Dialect, Statement};

use crate::Failure;
use crate::script::Script;

/// The variables of the databases' own clients, by the start of a URL's scheme or of a connector's name.
const CLIENT_VARIABLES: [(&str, &str); 3] =
    [("postgres", "PGPASSWORD"), ("mysql", "MYSQL_PWD"), ("mariadb", "MYSQL_PWD")];

/// The passwords in this process's environment. A missing one is empty, because a server may need none.
#[derive(Default)]
pub(super) struct Passwords {
    is_any_missing: Cell<bool>,
}

/// The environment variables that may have the password of a table, in order of precedence.
fn password_variables(options: &[(String, String)]) -> Vec<&'static str> {
    let option = |name: &str| options.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str());
    let connector = option("connector").unwrap_or_default();
    let is_source = resolve(connector).capabilities.is_cdc;
    let mut variables = vec![if is_source { SOURCE_PASSWORD_VARIABLE } else { TARGET_PASSWORD_VARIABLE }];

    let system = option("url").and_then(|url| url.strip_prefix("jdbc:")).unwrap_or(connector);
    let client = CLIENT_VARIABLES.into_iter().find(|(prefix, _)| system.starts_with(*prefix));
    variables.extend(client.map(|(_, variable)| variable));
    variables
}

impl Passwords {
    /// Parses a job's script, with the source's password in its CDC tables, and the target's elsewhere.
    pub(super) fn parse_script(&self, text: &str) -> Result<Script, Failure> {
        let withheld = Script::parse((text.to_owned(), None), Dialect::default(), None)?;
        let mut supplied = String::new();
        let mut offset = 0;
        for statement in &withheld.statements {
            let Statement::CreateTable(table) = &statement.node else { continue };
            supplied.push_str(&self.supply(&text[offset..statement.span.start], &[TARGET_PASSWORD_VARIABLE]));
            supplied
                .push_str(&self.supply(&text[statement.span.clone()], &password_variables(&table.options)));
            offset = statement.span.end;
        }
        supplied.push_str(&self.supply(&text[offset..], &[TARGET_PASSWORD_VARIABLE]));
        Script::parse((supplied, None), Dialect::default(), None)
    }

    fn supply(&self, statements: &str, variables: &[&str]) -> String {
        with_supplied_secrets(statements, &|| {
            variables.iter().find_map(|variable| std::env::var(variable).ok()).unwrap_or_else(|| {
                self.is_any_missing.set(true);
                String::new()
            })
        })
    }

    /// Adds the remedy to a failure that a missing password may have caused.
    pub(super) fn with_remedy(&self, mut failure: Failure) -> Failure {
        if self.is_any_missing.get() {
            failure.message.push_str(&format!(
                "\nThe cluster does not reveal a job's passwords. If authentication has failed, set \
                 {SOURCE_PASSWORD_VARIABLE} and {TARGET_PASSWORD_VARIABLE}, or the cluster's {KEY_ENV}."
            ));
        }
        failure
    }
}
