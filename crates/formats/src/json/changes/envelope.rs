//! The fast path for the changelogs of Debezium and GoldenGate: decodes a record in one pass, against a
//! [template](crate::json::template) of its envelope.
//!
//! The change type usually follows the images, so the general parser must first skip them. This path appends
//! each image as a row when it meets it, and checks at the end that the change type calls for exactly these
//! rows.

use super::{Change, ChangeDecoder, ChangeOptions, Dialect, IMAGE_DEPTH};
use crate::codec::Decoder;
use crate::column::Column;
use crate::json::template::{Matcher, Template, TemplateDecoder, after_object};
use crate::simd::{Simd, with_simd};

/// The indices of the envelope's fields in [`ChangeOptions::fields`].
const BEFORE: usize = 0;
const AFTER: usize = 1;
const CHANGE_TYPE: usize = 2;

/// Creates the fast path for images with these columns, unless the dialect has none.
pub(super) fn template(
    options: &ChangeOptions,
    names: &[String],
    columns: &[Column],
) -> Option<TemplateDecoder> {
    let reads_metadata = columns.len() > names.len();
    if reads_metadata || !matches!(options.dialect, Dialect::Debezium { .. } | Dialect::Ogg) {
        return None;
    }
    let image = |field: usize| (field != CHANGE_TYPE).then(|| Template::of_columns(names, columns));
    TemplateDecoder::new(&options.json, Template::new(&options.fields().map(str::to_owned), image))
}

impl ChangeDecoder {
    /// Appends the rows of the record at `at` if it matches the template, and `next_record` accepts its end.
    /// Returns the result of that function.
    pub(super) fn regular_record(
        &mut self,
        (bytes, at): (&[u8], usize),
        next_record: impl FnOnce(usize) -> Option<usize>,
    ) -> Option<usize> {
        let regular = self.regular.as_mut()?;
        let has_schema = matches!(self.options.dialect, Dialect::Debezium { with_schema: true });
        let start = if has_schema { after_schema(bytes, at, &self.connect_types.schema)? } else { at };
        if !regular.backoff.should_attempt() {
            return None;
        }

        let row = self.kinds.len();
        let mut matcher =
            Matcher::new(bytes, &self.options.json, &mut self.scratch, &mut self.parse_warnings);
        matcher.connect_types = &self.connect_types.columns;
        let found = with_simd!(regular.instruction_set, |simd| {
            let template = &mut regular.template;
            match_envelope(simd, &mut matcher, template, &self.options.dialect, &mut self.columns, start, row)
        });
        let found = found.and_then(|(kinds, end)| {
            let end = if has_schema { after_object(bytes, at, end)? } else { end };
            Some((kinds, next_record(end)?))
        });

        let Some((kinds, next)) = found else {
            regular.learn_from_mismatch(&bytes[start..], &self.options.json, &self.parse_warnings);
            self.take_back(row);
            return None;
        };
        regular.backoff.record_successes(1);
        self.skipped += matcher.skipped;
        self.kinds.extend_from_slice(kinds);
        Some(next)
    }
}

/// The offset of a record's payload, if the record at `at` begins with the cached `schema`.
fn after_schema(bytes: &[u8], at: usize, schema: &[u8]) -> Option<usize> {
    if schema.is_empty() {
        return None;
    }
    let rest =
        bytes[at..].strip_prefix(b"{\"schema\":")?.strip_prefix(schema)?.strip_prefix(b",\"payload\":")?;
    Some(bytes.len() - rest.len())
}

/// Appends the images of the envelope at `start`, from row `row` on. Returns their row kinds, and the offset
/// after the envelope.
#[inline(always)]
fn match_envelope(
    simd: impl Simd,
    matcher: &mut Matcher<'_>,
    template: &mut Template,
    dialect: &Dialect,
    columns: &mut [Column],
    start: usize,
    row: usize,
) -> Option<(&'static [i8], usize)> {
    let bytes = matcher.bytes;
    let mut images = [None; 2];
    let mut image_count = 0;
    let mut change = None;
    let mut at = start;
    for step in &mut template.steps {
        let Some(value) = step.find_value(simd, bytes, start, at) else { continue };
        at = match (step.column, &bytes[value..]) {
            (BEFORE | AFTER, [b'n', b'u', b'l', b'l', ..]) => value + 4,
            (BEFORE | AFTER, _) => {
                let image = step.object.as_mut()?;
                let end =
                    matcher.nested_object(simd, image, columns, value, row + image_count, IMAGE_DEPTH)?;
                images[image_count] = Some(step.column);
                image_count += 1;
                end
            }
            (CHANGE_TYPE, [b'"', name, b'"', ..]) => {
                change = Change::from_name(dialect, &[*name]);
                value + 3
            }
            (CHANGE_TYPE, _) => return None,
            _ => matcher.skip(simd, step, value, 1)?,
        };
    }

    let kinds: &[i8] = match (change?, images) {
        (Change::Insert, [Some(AFTER), None]) => &[0],
        (Change::Update, [Some(BEFORE), Some(AFTER)]) => &[1, 2],
        (Change::Delete, [Some(BEFORE), None]) => &[3],
        _ => return None,
    };
    Some((kinds, after_object(bytes, start, at)?))
}
