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
    /// Appends the rows of the records from `at` on, as long as they match the template. Returns the offset of
    /// the first record that it did not decode.
    ///
    /// `next_record` maps the end of a record to the start of the next, or rejects it. `wants_more` receives
    /// that start and the number of rows.
    pub(super) fn regular_records(
        &mut self,
        (bytes, mut at): (&[u8], usize),
        next_record: impl Fn(usize) -> Option<usize>,
        wants_more: impl Fn(usize, usize) -> bool,
    ) -> usize {
        let Some(regular) = &mut self.regular else { return at };
        let has_schema = matches!(self.options.dialect, Dialect::Debezium { with_schema: true });
        let schema = &self.connect_types.schema;
        let envelope_start = |at: usize| if has_schema { after_schema(bytes, at, schema) } else { Some(at) };
        let Some(mut start) = envelope_start(at) else { return at };
        if !regular.backoff.should_attempt() {
            return at;
        }

        let mut matcher =
            Matcher::new(bytes, &self.options.json, &mut self.scratch, &mut self.parse_warnings);
        matcher.connect_types = &self.connect_types.columns;
        let template = &mut regular.template;
        let dialect = &self.options.dialect;
        let mut record_count = 0;
        let stop = with_simd!(regular.instruction_set, |simd| loop {
            let row = self.kinds.len();
            let (kinds, end) =
                match_envelope(simd, &mut matcher, template, dialect, &mut self.columns, start, row)?;
            at = next_record(if has_schema { after_object(bytes, at, end)? } else { end })?;
            kinds.iter().for_each(|kind| self.kinds.push(*kind));
            self.skipped += std::mem::take(&mut matcher.skipped);
            record_count += 1;

            if !wants_more(at, self.kinds.len()) {
                break Some(());
            }
            let Some(next) = envelope_start(at) else { break Some(()) };
            start = next;
        });

        regular.backoff.record_successes(record_count);
        let has_mismatch = stop.is_none();
        if has_mismatch {
            regular.learn_from_mismatch(&bytes[start..], &self.options.json, &self.parse_warnings);
            self.take_back(self.kinds.len());
        }
        at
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
                let end = matcher.object(simd, image, columns, value, row + image_count, IMAGE_DEPTH)?;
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
