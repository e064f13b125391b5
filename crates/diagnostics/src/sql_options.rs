//! Finds and replaces the secrets in the option lists of a SQL text, such as `WITH ('password' = '…')`. The text
//! need not be valid SQL, and everything else in it stays as it is.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::OnceLock;

use crate::secret::{HIDDEN, names_secret, with_secret_parts};
use crate::secret_reference::is_reference;

/// What a list of options configures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionOwner {
    /// A table, in `CREATE TABLE`, `ALTER TABLE` or an `OPTIONS` hint.
    Table,
    /// A connection, a catalog or one of its databases, in a `CREATE` or `ALTER` statement.
    Catalog,
    /// A model, in `CREATE MODEL` or `ALTER MODEL`.
    Model,
    /// Anything else, such as a setting, another hint, or a comparison of two literals.
    Other,
}

/// A run of comma-separated options.
#[derive(Debug)]
pub struct OptionList {
    /// What the options configure.
    pub owner: OptionOwner,
    /// The values by option name.
    pub values: BTreeMap<String, String>,
}

/// Decides whether an option's whole value is a secret, given its list and its name.
pub type SecretRule<'a> = &'a dyn Fn(&OptionList, &str) -> bool;

/// The [`SecretRule`] that needs no declarations: only names mark secrets.
pub fn is_secret_by_name(_: &OptionList, name: &str) -> bool {
    names_secret(name)
}

type DeclaredRule = fn(&OptionList, &str) -> bool;

static DECLARED_RULE: OnceLock<DeclaredRule> = OnceLock::new();

/// Makes this process's messages and logs redact the table options that `rule` selects, whatever their names.
pub fn redact_in_messages(rule: DeclaredRule) {
    DECLARED_RULE.get_or_init(|| rule);
}

/// The positions of the values that the rule of [`redact_in_messages`] selects, without their quotes.
pub(crate) fn declared_secret_ranges(text: &str) -> Vec<Range<usize>> {
    let Some(is_secret) = DECLARED_RULE.get() else { return Vec::new() };
    if !text.contains('\'') {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (owner, list) in option_lists(text) {
        let options = to_list(owner, &list);
        let secrets =
            list.iter().filter(|option| !option.value.is_empty() && is_secret(&options, &option.name));
        found.extend(secrets.map(|option| option.range.start + 1..option.range.end - 1));
    }
    found
}

fn to_list(owner: OptionOwner, literals: &[OptionLiteral]) -> OptionList {
    let values = literals.iter().map(|option| (option.name.clone(), option.value.clone())).collect();
    OptionList { owner, values }
}

/// One `'name' = 'value'` of a SQL text.
struct OptionLiteral {
    name: String,
    value: String,
    /// The position of the value, including its quotes.
    range: Range<usize>,
}

/// Whether a text has `'name' = '…'` outside of its comments and string literals.
pub fn sets_option(sql: &str, name: &str) -> bool {
    options(sql).any(|(key, _)| key == name)
}

/// The name and the value of each `'name' = 'value'` outside of a text's comments and string literals.
pub fn options(sql: &str) -> impl Iterator<Item = (String, String)> {
    option_lists(sql).into_iter().flat_map(|(_, list)| list).map(|option| (option.name, option.value))
}

/// Replaces each secret with the result of `change`, unless that is `None`. Secrets are the values that
/// `is_secret` selects, and the [secret parts](with_secret_parts) of other values.
pub fn map_secrets(sql: &str, is_secret: SecretRule<'_>, change: &dyn Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(sql.len());
    let mut copied_end = 0;
    for (owner, list) in option_lists(sql) {
        let options = to_list(owner, &list);
        for OptionLiteral { name, value, range } in list {
            let new = map_value(&name, is_secret(&options, &name), &value, change);
            if new != value {
                out.push_str(&sql[copied_end..range.start]);
                out.push_str(&format!("'{}'", new.replace('\'', "''")));
                copied_end = range.end;
            }
        }
    }
    out + &sql[copied_end..]
}

/// Applies `change` to an option's whole value if it is a secret, or else to its secret parts.
pub fn map_value(
    name: &str,
    is_secret: bool,
    value: &str,
    change: &dyn Fn(&str) -> Option<String>,
) -> String {
    if is_secret {
        change(value).unwrap_or_else(|| value.to_owned())
    } else {
        with_secret_parts(name, value, change)
    }
}

/// Replaces each secret with [`HIDDEN`]. A reference to a secret remains.
pub fn redacted(sql: &str, is_secret: SecretRule<'_>) -> String {
    map_secrets(sql, is_secret, &|value| {
        (!value.is_empty() && !is_reference(value)).then(|| HIDDEN.to_owned())
    })
}

/// Follows the keywords of a text, to determine the owner of an option list.
#[derive(Default)]
struct OwnerTracker<'a> {
    /// What the current statement creates or alters.
    defined: Option<OptionOwner>,
    last_word: &'a str,
}

impl<'a> OwnerTracker<'a> {
    fn observe(&mut self, token: &'a str) {
        if token == ";" {
            *self = Self::default();
        } else if token.starts_with(is_word_character) {
            if self.follows(&["CREATE", "ALTER", "TEMPORARY", "SYSTEM", "REPLACE"]) {
                if token.eq_ignore_ascii_case("TABLE") {
                    self.defined = Some(OptionOwner::Table);
                } else if ["CATALOG", "CONNECTION", "DATABASE"]
                    .iter()
                    .any(|word| token.eq_ignore_ascii_case(word))
                {
                    self.defined = Some(OptionOwner::Catalog);
                } else if token.eq_ignore_ascii_case("MODEL") {
                    self.defined = Some(OptionOwner::Model);
                }
            }
            self.last_word = token;
        }
    }

    fn follows(&self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| keyword.eq_ignore_ascii_case(self.last_word))
    }

    /// The owner of a list that has no word between it and the last observed token.
    fn owner(&self) -> OptionOwner {
        match self.defined {
            _ if self.follows(&["OPTIONS"]) => OptionOwner::Table,
            Some(defined) if self.follows(&["WITH", "SET"]) => defined,
            _ => OptionOwner::Other,
        }
    }
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// The runs of comma-separated options in a text.
fn option_lists(sql: &str) -> Vec<(OptionOwner, Vec<OptionLiteral>)> {
    let mut lists = Vec::new();
    let mut tracker = OwnerTracker::default();
    let mut list = Vec::new();
    // State for matching `'name' = 'value'`: the preceding string literal, and whether `=` has followed it.
    let mut last_literal = None::<String>;
    let mut has_equals = false;
    let mut end = 0;
    while end < sql.len() {
        let range = end..end + token_length(&sql[end..]);
        let token = &sql[range.clone()];
        end = range.end;

        let is_comment = token.starts_with("--") || token.starts_with("/*") && token != "/*+";
        if is_comment || token.starts_with(char::is_whitespace) {
            continue;
        }
        if let Some(quoted) = token.strip_prefix('\'') {
            let value = quoted.strip_suffix('\'').unwrap_or_default().replace("''", "'");
            match last_literal.take().filter(|_| has_equals) {
                Some(name) => list.push(OptionLiteral { name, value, range }),
                None => last_literal = Some(value),
            }
        } else if token != "=" {
            last_literal = None;
            if token != "," && !list.is_empty() {
                lists.push((tracker.owner(), std::mem::take(&mut list)));
            }
        }
        has_equals = token == "=";
        tracker.observe(token);
    }
    lists.push((tracker.owner(), list));
    lists
}

/// The length of the first token: a string literal, a quoted name, a comment, a word, or one character.
fn token_length(text: &str) -> usize {
    let end_of =
        |end: &str, from: usize| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    match text.as_bytes() {
        [b'\'', ..] => {
            let mut end = end_of("'", 1);
            while text[end..].starts_with('\'') {
                end = end_of("'", end + 1);
            }
            end
        }
        [b'`', ..] => end_of("`", 1),
        [b'-', b'-', ..] => end_of("\n", 2),
        // Consume only the opening of a hint, so that its options are scanned for secrets.
        [b'/', b'*', b'+', ..] => 3,
        [b'/', b'*', ..] => end_of("*/", 2),
        _ if text.starts_with(is_word_character) => {
            text.find(|character| !is_word_character(character)).unwrap_or(text.len())
        }
        _ => text.chars().next().map_or(0, char::len_utf8),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_sees_only_the_options_of_the_same_list() {
        let is_secret = |list: &OptionList, name: &str| name == "a" && list.values.contains_key("b");
        let sql = "WITH ('a' /* c */ = 'it''s', -- d\n 'b' = '1') /*+ OPTIONS('a' = '2') */ WHERE 'a' = '3' OR 'b' = ''";
        assert_eq!(redacted(sql, &is_secret), sql.replace("it''s", HIDDEN));
    }

    #[test]
    fn mention_of_an_option_does_not_set_it() {
        assert!(sets_option("CREATE TABLE t (a INT) WITH ('b' = '1', 'a'='2')", "a"));
        for mention in
            ["DEFAULT 'a'", "COMMENT '''a'' = ''1'''", "-- 'a' = '1'", "`'a' = '1'`", "WITH ('b' = 'a')"]
        {
            assert!(!sets_option(&format!("CREATE TABLE t {mention}"), "a"), "{mention}");
        }
    }

    #[test]
    fn keywords_determine_the_owner_of_a_list() {
        use OptionOwner::{Catalog, Model, Other, Table};
        let owners = |sql: &str| {
            let lists = option_lists(&sql.replace('…', "'a' = 'b'")).into_iter();
            Vec::from_iter(lists.filter(|(_, list)| !list.is_empty()).map(|(owner, _)| owner))
        };
        assert_eq!(
            owners("create catalog c with (…); SET …; ALTER CATALOG c SET (…)"),
            [Catalog, Other, Catalog]
        );
        assert_eq!(
            owners(
                "CREATE TEMPORARY TABLE t WITH (…) AS SELECT /*+ LOOKUP(…) */ * FROM u /*+ OPTIONS(…) */ WHERE …"
            ),
            [Table, Other, Table, Other]
        );
        assert_eq!(
            owners("ALTER DATABASE d SET (…); CREATE MODEL m INPUT (a INT) WITH (…)"),
            [Catalog, Model]
        );
        assert_eq!(owners("CREATE MATERIALIZED TABLE t WITH (…); ALTER TABLE t SET (…"), [Other, Table]);
    }

    #[test]
    fn unterminated_tokens_are_left_unchanged() {
        for text in ["'", "'password' = '", "/*", "--", "`", "'password' = 'a''", "'password' =", "é'"] {
            assert_eq!(map_secrets(text, &is_secret_by_name, &|_| None), text);
        }
    }
}
