//! The fastest path for changelog files: decodes the images of many lines together, one column at a time.
//!
//! A first pass matches only the [envelopes](super::envelope), and guesses where each image ends. The second
//! matches the images as a [group](Matcher::group), which verifies the guesses.
//!
//! Invariant: a record is accepted only if all its images and those of all earlier records match.

use std::ops::Range;

use super::ChangeDecoder;
use super::envelope::{Framing, match_envelope};
use crate::codec::Decoder;
use crate::json::dialect::{Dialect, IMAGE_DEPTH};
use crate::json::layout::Prefix;
use crate::json::template::{
    MAX_GROUP_BYTES, MAX_GROUP_OBJECTS, Matcher, Template, after_line_end, guess_object_end,
};
use crate::simd::{self, BLOCK_BYTES, Simd, with_simd};

/// A group with fewer records is slower than matching them one at a time.
const MIN_GROUP_RECORDS: usize = 4;

/// Consecutive records whose envelopes match.
#[derive(Default)]
pub(super) struct RecordGroup {
    images: Vec<Range<usize>>,
    /// The row kind of each image.
    kinds: Vec<i8>,
    records: Vec<RecordEnd>,
    /// The envelope field of the last image. All images are matched against this field's template.
    image_field: usize,
}

#[derive(Clone, Copy)]
struct RecordEnd {
    /// The offset of the next line.
    next_line: usize,
    /// The number of images in the group, up to and including this record.
    image_count: usize,
}

/// The text around the only image of a group's first record. Records without metadata tend to repeat this
/// text.
struct ConstantEnvelope {
    head: Prefix,
    /// The text after the image, including the line end.
    tail: Prefix,
}

impl ConstantEnvelope {
    /// Returns `None` if the text before or after the image is longer than a SIMD block.
    fn new(bytes: &[u8], line: Range<usize>, image: &Range<usize>) -> Option<Self> {
        let head = &bytes[line.start..image.start];
        let tail = &bytes[image.end..line.end];
        let is_short = head.len() <= BLOCK_BYTES && tail.len() <= BLOCK_BYTES;
        is_short.then(|| Self { head: Prefix::new(head), tail: Prefix::new(tail) })
    }

    /// The guessed range of the image of the record at `at`, if it has this envelope.
    #[inline(always)]
    fn find_image(&self, simd: impl Simd, bytes: &[u8], at: usize) -> Option<Range<usize>> {
        let start = self.head.matches_head(simd, simd::block_at(bytes, at)?).then_some(at + self.head.len)?;
        let end = guess_object_end(simd, bytes, start)?;
        self.tail.matches_head(simd, simd::block_at(bytes, end)?).then_some(start..end)
    }
}

impl RecordGroup {
    /// Refills the group with the records from `first` on. `wants_more` receives the offset of a line, and
    /// the number of images before it.
    #[inline(always)]
    fn refill(
        &mut self,
        simd: impl Simd,
        matcher: &mut Matcher<'_>,
        template: &mut Template,
        (dialect, framing): (&Dialect, Framing<'_>),
        first: usize,
        wants_more: impl Fn(usize, usize) -> bool,
    ) {
        self.images.clear();
        self.kinds.clear();
        self.records.clear();

        let bytes = matcher.bytes;
        // Leave room for two images, because the next record may be an update.
        let has_room = |at: usize, image_count: usize| {
            image_count + 2 <= MAX_GROUP_OBJECTS
                && at - first < MAX_GROUP_BYTES
                && wants_more(at, image_count)
        };
        let mut at = first;
        while has_room(at, self.images.len())
            && let Some(next_line) = self.add_record(simd, matcher, template, dialect, framing, at)
        {
            self.records.push(RecordEnd { next_line, image_count: self.images.len() });
            let line = std::mem::replace(&mut at, next_line)..next_line;
            if let ([image], &[kind]) = (self.images.as_slice(), self.kinds.as_slice())
                && let Some(envelope) = ConstantEnvelope::new(bytes, line, image)
            {
                while has_room(at, self.images.len())
                    && let Some(image) = envelope.find_image(simd, bytes, at)
                {
                    at = image.end + envelope.tail.len;
                    self.images.push(image);
                    self.records.push(RecordEnd { next_line: at, image_count: self.images.len() });
                }
                self.kinds.resize(self.images.len(), kind);
            }
        }
        self.images.truncate(self.kinds.len());
    }

    /// Adds the images of the record at `at`. If the record matches, also adds their row kinds. Returns the
    /// offset of the next line.
    #[inline(always)]
    fn add_record(
        &mut self,
        simd: impl Simd,
        matcher: &mut Matcher<'_>,
        template: &mut Template,
        dialect: &Dialect,
        framing: Framing<'_>,
        at: usize,
    ) -> Option<usize> {
        let (kinds, end) = match_envelope(
            simd,
            matcher,
            template,
            dialect,
            framing.envelope_start(at)?,
            #[inline(always)]
            |matcher, step, start| {
                let end = guess_object_end(simd, matcher.bytes, start)?;
                self.images.push(start..end);
                self.image_field = step.column;
                Some(end)
            },
        )?;

        let next_line = after_line_end(matcher.bytes, framing.record_end(at, end)?)?;
        kinds.iter().for_each(|kind| self.kinds.push(*kind));
        Some(next_line)
    }
}

impl ChangeDecoder {
    /// Appends the rows of the lines from `at` on, as long as whole groups match. Returns the offset of the
    /// first undecoded line.
    pub(super) fn decode_regular_groups(
        &mut self,
        bytes: &[u8],
        mut at: usize,
        wants_more: impl Fn(usize, usize) -> bool + Copy,
    ) -> usize {
        while wants_more(at, self.kinds.len())
            && self.template_decoder.as_mut().is_some_and(|decoder| decoder.group_backoff.should_attempt())
        {
            let matched_count = self.match_group(bytes, at, wants_more);
            let matched = &self.group.records[..matched_count];
            if let Some(last) = matched.last() {
                self.kinds.extend_from_slice(&self.group.kinds[..last.image_count]);
                at = last.next_line;
            }
            #[cfg(test)]
            crate::differential::count_grouped_records(matched_count);

            let Some(template_decoder) = &mut self.template_decoder else { break };
            template_decoder.backoff.record_successes(matched_count);
            template_decoder.group_backoff.record_successes(matched_count);
            if matched_count < self.group.records.len().max(MIN_GROUP_RECORDS) {
                template_decoder.group_backoff.record_failure();
                self.take_back(self.kinds.len());
                break;
            }
        }
        at
    }

    /// Collects the group at `at`, and appends its images to the columns. Returns the number of its records
    /// that match.
    fn match_group(&mut self, bytes: &[u8], at: usize, wants_more: impl Fn(usize, usize) -> bool) -> usize {
        let Some(template_decoder) = &mut self.template_decoder else { return 0 };
        let dialect = &self.options.dialect;
        let framing = Framing::new(bytes, dialect, &self.connect_types.schema);
        let mut matcher =
            Matcher::new(bytes, &self.options.json, &mut self.scratch, &mut self.parse_warnings);
        matcher.connect_types = &self.connect_types.columns;

        let first_row = self.kinds.len();
        let wants_more = |at: usize, image_count: usize| wants_more(at, first_row + image_count);
        let group = &mut self.group;
        let image_count = with_simd!(template_decoder.instruction_set, |simd| {
            group.refill(
                simd,
                &mut matcher,
                &mut template_decoder.template,
                (dialect, framing),
                at,
                wants_more,
            );
            let step =
                template_decoder.template.steps.iter_mut().find(|step| step.column == group.image_field);
            let Some(image) = step.and_then(|step| step.object.as_mut()) else { return 0 };
            matcher.group(simd, image, &mut self.columns, &group.images, first_row, IMAGE_DEPTH)
        });
        group.records.partition_point(|record| record.image_count <= image_count)
    }
}
