//! Matches a *group* of JSON objects against a [`Template`], one field of all objects at a time.
//!
//! Within one object, each field starts where the previous value ends, so the CPU stalls on every value or
//! mispredicts its length. The same field in different objects has no such dependency, and has the same name
//! and type, so a tight loop matches it at full speed. This needs the start of each object before the
//! previous object is parsed: the caller [guesses](guess_object_end) the ends, and the match verifies them.
//! The records of a message broker have known ends.
//!
//! Invariant: the objects that match append exactly what [`Matcher::push_object`] would, and skip no
//! malformed field.

use std::ops::Range;

use super::matcher::{are_flat_fields, push_integer, push_quoted, push_string, push_unquoted};
use super::pattern::PatternLearner;
use super::{Matcher, Step, Template, skip, skip_closing_brace};
use crate::column::Column;
use crate::json::layout::Prefix;
use crate::scalars;
use crate::simd::{self, BLOCK_BYTES, Baseline, Simd};

/// Maximum number of objects in a group.
pub(in crate::json) const MAX_GROUP_OBJECTS: usize = 64;
/// A group ends after this many bytes, so that it stays in the L1 cache. A longer object is not grouped.
pub(in crate::json) const MAX_GROUP_BYTES: usize = 16 << 10;

/// The offset after the object at `start`, unless its strings contain unbalanced braces.
#[inline(always)]
pub(in crate::json) fn guess_object_end(simd: impl Simd, bytes: &[u8], start: usize) -> Option<usize> {
    if bytes.get(start) != Some(&b'{') {
        return None;
    }

    let bytes = &bytes[..bytes.len().min(start + MAX_GROUP_BYTES)];
    let mut depth = 1;
    let mut at = start + 1;
    while depth > 0 {
        let blocks: &[u8; 2 * BLOCK_BYTES] = bytes.get(at..)?.first_chunk()?;
        let low = simd.needle_mask(blocks.first_chunk()?, *b"{}");
        let high = simd.needle_mask(blocks.last_chunk()?, *b"{}");
        if low | high == 0 {
            at += blocks.len();
            continue;
        }

        at += (u64::from(high) << BLOCK_BYTES | u64::from(low)).trailing_zeros() as usize + 1;
        depth += if bytes[at - 1] == b'{' { 1 } else { -1 };
    }
    Some(at)
}

impl Matcher<'_> {
    /// Like [`Matcher::group`], for top-level objects between which there may be any bytes.
    #[inline(always)]
    pub(in crate::json) fn group_of_documents(
        &mut self,
        simd: impl Simd,
        template: &mut Template,
        columns: &mut [Column],
        documents: &[Range<usize>],
        first_row: usize,
    ) -> usize {
        self.document_end = Some(0);
        self.group(simd, template, columns, documents, first_row, 1)
    }

    /// Appends the `objects` from row `first_row` on, and returns the number of leading objects that match.
    /// Each must start with a brace. The caller must truncate the columns to those rows.
    #[inline(always)]
    pub(in crate::json) fn group(
        &mut self,
        simd: impl Simd,
        template: &mut Template,
        columns: &mut [Column],
        objects: &[Range<usize>],
        first_row: usize,
        depth: usize,
    ) -> usize {
        // For each object: the offset of its next field, and the end of its line once that is known.
        let mut offsets = [0; MAX_GROUP_OBJECTS];
        let mut line_ends = [0; MAX_GROUP_OBJECTS];
        offsets.iter_mut().zip(objects).for_each(|(at, object)| *at = object.start);

        let mut count = objects.len();
        // As in `push_object`, the rest of a record is skipped only after a value for every column.
        let mut may_skip_rest = self.document_end.is_some();
        for (position, step) in template.steps.iter_mut().enumerate() {
            if step.may_skip_rest
                && std::mem::take(&mut may_skip_rest)
                && self.have_flat_rests(simd, step, &objects[..count], &offsets)
            {
                return count;
            }

            let mut column = columns.get_mut(step.column);
            let mut next = 0;
            while next < count {
                let remaining = &mut offsets[next..count];
                next +=
                    self.match_canonical_fields(simd, step, position == 0, column.as_deref_mut(), remaining);
                if next == count {
                    break;
                }

                self.line_end = line_ends[next];
                self.document_end = self.document_end.and(Some(objects[next].end));
                let done = objects[next].start..offsets[next];
                match self.match_any_field(simd, step, column.as_deref_mut(), done, first_row + next, depth) {
                    Some(end) if self.skipped == 0 => {
                        may_skip_rest &= end != offsets[next] || column.is_none();
                        offsets[next] = end;
                    }
                    _ => count = next,
                }
                line_ends[next] = std::mem::take(&mut self.line_end);
                self.skipped = 0;
                next += 1;
            }
        }

        let ends_as_guessed = |(object, at): &(&Range<usize>, &usize)| {
            skip_closing_brace(self.bytes, object.start, **at) == Some(object.end)
        };
        objects[..count].iter().zip(&offsets).take_while(ends_as_guessed).count()
    }

    /// Whether every document continues with the step's field at its offset, and is flat from there on.
    #[inline(always)]
    fn have_flat_rests(
        &self,
        simd: impl Simd,
        step: &Step,
        documents: &[Range<usize>],
        offsets: &[usize],
    ) -> bool {
        for (document, &at) in documents.iter().zip(offsets) {
            let is_flat = step.find_value(simd, self.bytes, document.start, at).is_some()
                && are_flat_fields(simd, self.bytes, at + 1..document.end - 1);
            if !is_flat {
                return false;
            }
        }
        true
    }

    /// Matches the step's field at each of the `offsets`, and advances the offset. Stops at the first field
    /// that is absent or not canonical. Returns the number of matched fields.
    #[inline(always)]
    fn match_canonical_fields(
        &self,
        simd: impl Simd,
        step: &mut Step,
        is_first: bool,
        column: Option<&mut Column>,
        offsets: &mut [usize],
    ) -> usize {
        let bytes = self.bytes;
        let prefix = if is_first { &step.after_brace } else { &step.after_comma };
        let after_quote = |at: usize| (bytes.get(at) == Some(&b'"')).then_some(at + 1);

        // The macro expands to a separate inlined loop for each value type.
        macro_rules! each_value {
            (|$at:ident| $end:expr) => {
                advance_offsets(
                    simd,
                    offsets,
                    #[inline(always)]
                    |at| {
                        let is_present = prefix.is_at(simd, simd::block_at(bytes, at)?, bytes, at);
                        let $at = is_present.then_some(at + prefix.len)?;
                        $end
                    },
                )
            };
        }

        match column {
            None if prefix.len <= BLOCK_BYTES => {
                skip_fields(simd, prefix, &mut step.pattern_learner, bytes, offsets)
            }
            Some(Column::Text(c)) => each_value!(|at| push_string(simd, c, bytes, after_quote(at)?)),
            Some(Column::BigInt(c)) => each_value!(|at| push_integer(simd, c, bytes, at)),
            Some(Column::Int(c)) => each_value!(|at| push_integer(simd, c, bytes, at)),
            Some(Column::Double(c)) => {
                each_value!(|at| push_unquoted(
                    c,
                    bytes,
                    scalars::parse_double(bytes, at, !self.options.exact)
                ))
            }
            Some(&mut Column::Decimal { ref mut values, precision, scale }) => {
                each_value!(|at| push_unquoted(
                    values,
                    bytes,
                    scalars::parse_decimal(bytes, at, precision, scale)
                ))
            }
            Some(Column::Date(c)) => {
                each_value!(|at| push_quoted(c, bytes, scalars::parse_date(bytes, after_quote(at)?)))
            }
            Some(&mut Column::Timestamp { ref mut values, per_second, zoned }) => each_value!(|at| {
                let text = (bytes, after_quote(at)?);
                push_quoted(
                    values,
                    bytes,
                    self.timestamps.parse_next(&mut step.latest_minute, text, per_second, zoned),
                )
            }),
            _ => 0,
        }
    }

    /// The general path for one field. Matches the step's field after `matched`, the part of the object that
    /// is already matched. Accepts any value, and also an absent field. Returns the offset after the field.
    #[inline(never)]
    fn match_any_field(
        &mut self,
        simd: impl Simd,
        step: &mut Step,
        column: Option<&mut Column>,
        matched: Range<usize>,
        row: usize,
        depth: usize,
    ) -> Option<usize> {
        simd.run(
            #[inline(always)]
            move || match (step.find_value(simd, self.bytes, matched.start, matched.end), column) {
                (Some(value), Some(column)) => self.push_value(simd, step, column, value, row, depth),
                (Some(value), None) => self.skip(simd, step, value, depth),
                (None, Some(_)) if self.options.fail_on_missing_field => None,
                (None, Some(column)) => {
                    column.push_null();
                    Some(matched.end)
                }
                (None, None) => Some(matched.end),
            },
        )
    }
}

/// Skips the short fields with this `prefix` at the `offsets`, like [`Matcher::match_canonical_fields`].
#[inline(always)]
fn skip_fields(
    simd: impl Simd,
    prefix: &Prefix,
    learner: &mut PatternLearner,
    bytes: &[u8],
    offsets: &mut [usize],
) -> usize {
    let example = || {
        let at = *offsets.first()?;
        Some((simd::block_at(bytes, at)?, prefix.len..skip::short_field_length(Baseline, prefix, bytes, at)?))
    };
    let mut count = 0;
    if let Some(&pattern) = learner.next_pattern(example) {
        count = advance_offsets(
            simd,
            offsets,
            #[inline(always)]
            move |at| pattern.field_end(simd, bytes, at),
        );
        if count == offsets.len() {
            return count;
        }
        learner.reject();
    }

    count
        + advance_offsets(
            simd,
            &mut offsets[count..],
            #[inline(always)]
            |at| Some(at + skip::short_field_length(simd, prefix, bytes, at)?),
        )
}

/// Moves each offset to the end of its field, until `field_end` finds none. Returns the number of moved
/// offsets.
// Not inlined, so that each loop gets its own register allocation.
#[inline(never)]
fn advance_offsets(
    simd: impl Simd,
    offsets: &mut [usize],
    mut field_end: impl FnMut(usize) -> Option<usize>,
) -> usize {
    simd.run(
        #[inline(always)]
        move || {
            for (count, at) in offsets.iter_mut().enumerate() {
                let Some(end) = field_end(*at) else { return count };
                *at = end;
            }
            offsets.len()
        },
    )
}
