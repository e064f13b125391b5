//! The fast path for the changelogs of Debezium and GoldenGate: decodes a record in one pass, against a
//! [template](crate::json::template) of its envelope.
//!
//! The change type usually follows the before and after images, so the general parser must first skip the
//! images. This path instead appends each image as a row immediately, and checks at the end that the change
//! type requires exactly these rows.

use super::{Change, ChangeDecoder, ChangeOptions};
use crate::codec::Decoder;
use crate::column::Column;
use crate::json::dialect::{Dialect, IMAGE_DEPTH};
use crate::json::template::{Matcher, Step, Template, TemplateDecoder, after_line_end, skip_closing_brace};
use crate::simd::{Simd, with_simd};

/// The indices of the envelope's fields in [`ChangeOptions::envelope_field_names`].
const BEFORE_INDEX: usize = 0;
const AFTER_INDEX: usize = 1;
const CHANGE_TYPE_INDEX: usize = 2;

/// Creates the fast path for images with these columns. Returns `None` for Canal and Maxwell, and if metadata
/// columns are read.
pub(super) fn new_template_decoder(
    options: &ChangeOptions,
    names: &[String],
    columns: &[Column],
) -> Option<TemplateDecoder> {
    let reads_metadata = columns.len() > names.len();
    if reads_metadata || !matches!(options.dialect, Dialect::Debezium { .. } | Dialect::Ogg) {
        return None;
    }
    let image = |field: usize| (field != CHANGE_TYPE_INDEX).then(|| Template::from_columns(names, columns));
    TemplateDecoder::new(
        &options.json,
        Template::new(&options.envelope_field_names().map(str::to_owned), image),
    )
}

impl ChangeDecoder {
    /// Appends the rows of the lines from `at` on that match the template, in [groups](super::groups) where
    /// possible. Returns the offset of the first line that it did not decode.
    pub(super) fn decode_regular_lines(
        &mut self,
        bytes: &[u8],
        mut at: usize,
        wants_more: impl Fn(usize, usize) -> bool + Copy,
    ) -> usize {
        loop {
            at = self.decode_regular_groups(bytes, at, wants_more);
            if !wants_more(at, self.kinds.len()) {
                return at;
            }

            let stop = self.decode_regular_records((bytes, at), |end| after_line_end(bytes, end), wants_more);
            if !stop.is_group_due {
                return stop.at;
            }
            at = stop.at;
        }
    }

    /// Appends the rows of the records from `at` on, one record at a time. Continues while the records match
    /// the template and group matching is paused.
    ///
    /// `next_record` maps the end of a record to the start of the next, or rejects it. `wants_more` receives
    /// that start and the number of rows.
    pub(super) fn decode_regular_records(
        &mut self,
        (bytes, mut at): (&[u8], usize),
        next_record: impl Fn(usize) -> Option<usize>,
        wants_more: impl Fn(usize, usize) -> bool,
    ) -> RecordsEnd {
        let unchanged = RecordsEnd { at, is_group_due: false };
        let Some(template_decoder) = &mut self.template_decoder else { return unchanged };
        let framing = Framing::new(bytes, &self.options.dialect, &self.connect_types.schema);
        let Some(mut start) = framing.envelope_start(at) else { return unchanged };
        if !template_decoder.backoff.should_attempt() {
            return unchanged;
        }

        let mut matcher =
            Matcher::new(bytes, &self.options.json, &mut self.scratch, &mut self.parse_warnings);
        matcher.connect_types = &self.connect_types.columns;
        let template = &mut template_decoder.template;
        let dialect = &self.options.dialect;
        let mut record_count = 0;
        let mut is_group_due = false;
        let stop = with_simd!(template_decoder.instruction_set, |simd| loop {
            let mut row = self.kinds.len();
            let (kinds, end) = match_envelope(
                simd,
                &mut matcher,
                template,
                dialect,
                start,
                #[inline(always)]
                |matcher, step, at| {
                    row += 1;
                    matcher.push_object(
                        simd,
                        step.object.as_mut()?,
                        &mut self.columns,
                        at,
                        row - 1,
                        IMAGE_DEPTH,
                    )
                },
            )?;
            at = next_record(framing.record_end(at, end)?)?;
            kinds.iter().for_each(|kind| self.kinds.push(*kind));
            self.skipped += std::mem::take(&mut matcher.skipped);
            record_count += 1;

            if !wants_more(at, self.kinds.len()) {
                break Some(());
            }
            if template_decoder.group_backoff.should_attempt() {
                is_group_due = true;
                break Some(());
            }
            let Some(next) = framing.envelope_start(at) else { break Some(()) };
            start = next;
        });

        template_decoder.backoff.record_successes(record_count);
        let has_mismatch = stop.is_none();
        if has_mismatch {
            template_decoder.learn_from_mismatch(&bytes[start..], &self.options.json, &self.parse_warnings);
            self.take_back(self.kinds.len());
        }
        RecordsEnd { at, is_group_due }
    }
}

/// Where [`ChangeDecoder::decode_regular_records`] stopped.
pub(super) struct RecordsEnd {
    /// The offset of the first record that was not decoded.
    pub(super) at: usize,
    /// Whether decoding stopped only because group matching is no longer paused.
    is_group_due: bool,
}

/// Locates the envelope in a record, which may also have a schema.
#[derive(Clone, Copy)]
pub(super) struct Framing<'a> {
    bytes: &'a [u8],
    /// The cached schema, if records include a schema. It is empty until the general parser has read the
    /// first one.
    schema: Option<&'a [u8]>,
}

impl<'a> Framing<'a> {
    pub(super) fn new(bytes: &'a [u8], dialect: &Dialect, schema: &'a [u8]) -> Self {
        Self { bytes, schema: matches!(dialect, Dialect::Debezium { with_schema: true }).then_some(schema) }
    }

    /// The offset of the envelope in the record at `at`. Returns `None` if the record does not begin with the
    /// cached schema.
    #[inline]
    pub(super) fn envelope_start(self, at: usize) -> Option<usize> {
        let Some(schema) = self.schema else { return Some(at) };
        if schema.is_empty() {
            return None;
        }
        let rest = self.bytes[at..].strip_prefix(b"{\"schema\":")?.strip_prefix(schema)?;
        Some(self.bytes.len() - rest.strip_prefix(b",\"payload\":")?.len())
    }

    /// The offset after the record at `at`, whose envelope ends at `envelope_end`.
    #[inline]
    pub(super) fn record_end(self, at: usize, envelope_end: usize) -> Option<usize> {
        if self.schema.is_some() {
            skip_closing_brace(self.bytes, at, envelope_end)
        } else {
            Some(envelope_end)
        }
    }
}

/// Matches the envelope at `start`. Returns the row kinds of its images, and the offset after the envelope.
/// `image_end` receives the step and the offset of each image, and returns the offset after that image.
#[inline(always)]
pub(super) fn match_envelope<'a>(
    simd: impl Simd,
    matcher: &mut Matcher<'a>,
    template: &mut Template,
    dialect: &Dialect,
    start: usize,
    mut image_end: impl FnMut(&mut Matcher<'a>, &mut Step, usize) -> Option<usize>,
) -> Option<(&'static [i8], usize)> {
    let bytes = matcher.bytes;
    let mut image_fields = [None; 2];
    let mut image_count = 0;
    let mut change = None;
    let mut at = start;

    for step in &mut template.steps {
        let Some(value) = step.find_value(simd, bytes, start, at) else { continue };
        at = match (step.column, &bytes[value..]) {
            (BEFORE_INDEX | AFTER_INDEX, [b'n', b'u', b'l', b'l', ..]) => value + 4,
            (BEFORE_INDEX | AFTER_INDEX, _) => {
                let end = image_end(matcher, step, value)?;
                image_fields[image_count] = Some(step.column);
                image_count += 1;
                end
            }
            (CHANGE_TYPE_INDEX, [b'"', name, b'"', ..]) => {
                change = Change::from_name(dialect, &[*name]);
                value + 3
            }
            (CHANGE_TYPE_INDEX, _) => return None,
            _ => matcher.skip(simd, step, value, 1)?,
        };
    }

    let kinds: &[i8] = match (change?, image_fields) {
        (Change::Insert, [Some(AFTER_INDEX), None]) => &[0],
        (Change::Update, [Some(BEFORE_INDEX), Some(AFTER_INDEX)]) => &[1, 2],
        (Change::Delete, [Some(BEFORE_INDEX), None]) => &[3],
        _ => return None,
    };
    Some((kinds, skip_closing_brace(bytes, start, at)?))
}
