//! Folds strings, so that those which a collation considers equal have equal bytes: `'ABC '` can refer to `'abc'`.
//!
//! The server supplies each character's weight once. Contractions, such as Czech `ch`, count as their characters.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use streamkeeper_dataflow::OperatorResult;

use super::progress::quoted;
use super::server::Server;

#[derive(Default)]
pub(super) struct Collations(HashMap<String, Collation>);

struct Collation {
    ignores_trailing_spaces: bool,
    weights: foldhash::HashMap<char, Vec<u8>>,
}

/// An SQL expression for `text` in a collation, whose name starts with that of its character set.
fn collated(text: &str, collation: &str) -> String {
    let charset = collation.split('_').next().unwrap_or_default();
    format!(
        "CONVERT(_utf8mb4 x'{}' USING {}) COLLATE {}",
        hex::encode(text),
        quoted(charset),
        quoted(collation)
    )
}

impl Collations {
    /// Appends the folded form of `text` to `out`.
    pub(super) fn fold(
        &mut self,
        name: &str,
        mut text: &str,
        server: &mut Server,
        out: &mut Vec<u8>,
    ) -> OperatorResult<()> {
        const WHAT: &str = "cannot query a collation";

        let Some(collation) = self.0.get_mut(name) else {
            let query = format!("SELECT {} = {}", collated("a", name), collated("a ", name));
            let ignores_trailing_spaces = server.query_row(WHAT, &query)? == ["1"];
            self.0
                .insert(name.to_owned(), Collation { ignores_trailing_spaces, weights: Default::default() });
            return self.fold(name, text, server, out);
        };
        if collation.ignores_trailing_spaces {
            text = text.trim_end_matches(' ');
        }

        for character in text.chars() {
            let weight = match collation.weights.entry(character) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => {
                    let query =
                        format!("SELECT HEX(WEIGHT_STRING({}))", collated(&character.to_string(), name));
                    let [digits] = server.query_row(WHAT, &query)?;
                    unknown.insert(digits.into_bytes())
                }
            };
            out.extend_from_slice(weight);
        }
        Ok(())
    }
}
