//! The script of an edit: how each sequence of a key is built from its previous version.
//!
//! The encoding is a list of 32-bit words, little endian. Each sequence has the length of its previous version
//! and its number of steps, followed by the start, length and shift of each step.

use streamkeeper_dataflow::OperatorResult;

use super::corrupt_state_error;

/// The value in a step's encoded `start` field that marks it as an insert.
const INSERT: u32 = u32::MAX;

/// Appends entries to the new version of a sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Copies a range of the previous version, and adds `shift` to its
    /// [numbers](super::sequences::number_column).
    Copy { start: u32, len: u32, shift: i32 },
    /// Inserts the next `len` of the new values that are stored in the edit.
    Insert { len: u32 },
}

/// The edit script of one sequence.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EditScript {
    pub(super) previous_len: u32,
    pub(super) steps: Vec<Step>,
}

impl EditScript {
    /// Reads one script from the start of `bytes`, and advances `bytes` past it.
    pub(super) fn decode(bytes: &mut &[u8]) -> OperatorResult<Self> {
        let previous_len = read_word(bytes)?;
        let mut steps = Vec::new();
        for _ in 0..read_word(bytes)? {
            let start = read_word(bytes)?;
            let len = read_word(bytes)?;
            let shift = read_word(bytes)? as i32;
            steps.push(if start == INSERT { Step::Insert { len } } else { Step::Copy { start, len, shift } });
        }
        Ok(Self { previous_len, steps })
    }
}

fn read_word(bytes: &mut &[u8]) -> OperatorResult<u32> {
    let (word, rest) =
        bytes.split_first_chunk().ok_or_else(|| corrupt_state_error("a script is truncated"))?;
    *bytes = rest;
    Ok(u32::from_le_bytes(*word))
}
