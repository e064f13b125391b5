//! Reads the edits of release 0.2.0: deltas that hold only the changed entries of a large key.
//!
//! A delta normally holds all state of each changed key, which is wasteful for a key with many entries, such
//! as a `COUNT(DISTINCT)` group or the many side of a join. Such a key is written as an *edit* of its previous
//! version instead: a script that copies ranges of the old entries, and inserts the new ones.
//!
//! ```text
//! checkpoint   entries of the key   written
//! 1            a b c d e            a b c d e
//! 2            a b c d e f          copy 0..5, insert f
//! 3 (fails)    a b d e f            copy 0..2, copy 3..6
//! 4            b d e f g            copy 1..2, copy 3..6, insert g
//! ```
//!
//! - [`sequences`]: views a key's rows and collections as sequences of entries
//! - [`script`]: the encoding of an edit; [`chunks`]: the stored form of spilled entries; [`read`]: applies both
//!
//! Invariants: applying an edit yields exactly the rows that the operator exported, in their order. An edit
//! refers to the key's rows in the latest earlier delta that names the key, or else in the base.

mod chunks;
mod read;
mod script;
mod sequences;

use streamkeeper_dataflow::OperatorError;

pub use self::read::EditedKeys;

/// The name of the state that holds the edits of all other states. A row has the columns that identify the
/// key, the name of the edited state, the [`script`], and a list of inserted values for each column of each
/// [sequence](sequences).
const EDITS_STATE: &str = "key-edits";

/// Rows are read from the checkpoint storage in portions of about this size.
const BATCH_BYTES: usize = 4 << 20;

/// The prefix of the fingerprint of [`EDITS_STATE`]. Each state's name and key columns follow, as in
/// `left=0,1 right=2,0`.
const FINGERPRINT_PREFIX: &str = "edits of ";

/// A state of an operator, and the columns that identify the key of its rows.
#[derive(Clone)]
struct EditedState {
    name: String,
    identity: Vec<usize>,
}

fn parse_fingerprint(fingerprint: &str) -> Option<Vec<EditedState>> {
    let parse = |text: &str| {
        let (name, columns) = text.split_once('=')?;
        let identity = columns.split_terminator(',').map(|column| column.parse().ok());
        Some(EditedState { name: name.to_owned(), identity: identity.collect::<Option<_>>()? })
    };
    fingerprint.strip_prefix(FINGERPRINT_PREFIX)?.split(' ').map(parse).collect()
}

fn corrupt_state_error(cause: &str) -> OperatorError {
    OperatorError::fatal(format!(
        "cannot restore state `{EDITS_STATE}`: it is corrupt, {cause}; restore another checkpoint"
    ))
}
