//! String templates with random parts. Pure: the caller passes in the random numbers and the time.

use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_types::date_format::{Moment, Pattern};
use streamkeeper_types::text::number::{write_decimal_plain, write_i64};
use streamkeeper_types::text::time::{DAY_MS, TimestampFormat, write_timestamp};

use crate::datagen::mix;

/// A deterministic pseudo-random number generator.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix(self.0)
    }

    /// A random number in `[0, 1)`.
    pub(super) fn unit_interval(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// A random integer in an inclusive range.
    fn between(&mut self, (min, max): (i64, i64)) -> i64 {
        let count = u128::from(max.abs_diff(min)) + 1;
        min.wrapping_add(((u128::from(self.next()) * count) >> 64) as i64)
    }

    fn pick<'a, T>(&mut self, choices: &'a [T]) -> Option<&'a T> {
        choices.get(self.between((0, choices.len() as i64 - 1)) as usize)
    }
}

/// A string template. Ranges are inclusive.
#[derive(Debug)]
pub(super) enum TextTemplate {
    Fixed(Vec<u8>),
    All(Vec<TextTemplate>),
    OneOf(Vec<TextTemplate>),
    Repeated(Box<TextTemplate>, (i64, i64)),
    /// One of these characters.
    Character(Vec<char>),
    /// A decimal number: the range of unscaled values, and the scale.
    Number((i64, i64), u8),
    /// A timestamp. `range` is in milliseconds, relative to the current time or to the epoch. Without a
    /// pattern, the value is formatted as a SQL TIMESTAMP.
    Moment {
        range: (i64, i64),
        is_from_now: bool,
        pattern: Option<Pattern>,
    },
    /// A time of day, written in nanoseconds. The range is in milliseconds relative to the current time.
    TimeOfDay((i64, i64)),
    Lowercase(Box<TextTemplate>),
    /// Capitalizes the first letter.
    Capitalized(Box<TextTemplate>),
}

impl TextTemplate {
    pub(super) fn write(&self, random: &mut Random, now_ms: Timestamp, out: &mut Vec<u8>) {
        let begin = out.len();
        match self {
            Self::Fixed(text) => out.extend_from_slice(text),
            Self::All(parts) => parts.iter().for_each(|part| part.write(random, now_ms, out)),
            Self::OneOf(choices) => {
                random.pick(choices).into_iter().for_each(|text| text.write(random, now_ms, out))
            }
            Self::Repeated(text, times) => {
                (0..random.between(*times)).for_each(|_| text.write(random, now_ms, out))
            }
            Self::Character(choices) => {
                if let Some(c) = random.pick(choices) {
                    out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                }
            }
            Self::Number(range, 0) => write_i64(random.between(*range), out),
            Self::Number(range, scale) => {
                write_decimal_plain(random.between(*range).into(), (*scale).into(), out)
            }
            Self::Moment { range, is_from_now, pattern } => {
                let ms = random.between(*range) + if *is_from_now { now_ms } else { 0 };
                let Some(pattern) = pattern else {
                    return write_timestamp(ms, 1000, TimestampFormat::Sql, false, out);
                };
                let mut text = String::new();
                pattern.write(Moment::of_millis(ms), &mut text);
                out.extend_from_slice(text.as_bytes());
            }
            Self::TimeOfDay(range) => {
                write_i64((now_ms + random.between(*range)).rem_euclid(DAY_MS) * 1_000_000, out)
            }
            Self::Lowercase(text) => {
                text.write(random, now_ms, out);
                out[begin..].make_ascii_lowercase();
            }
            Self::Capitalized(text) => {
                text.write(random, now_ms, out);
                out.get_mut(begin).into_iter().for_each(u8::make_ascii_uppercase);
            }
        }
    }

    /// An upper bound on the output length. Empty parts count as one byte, since they still take time to
    /// generate.
    pub(super) fn max_bytes(&self) -> usize {
        match self {
            Self::Fixed(text) => text.len().max(1),
            Self::All(parts) => parts.iter().map(Self::max_bytes).fold(1, usize::saturating_add),
            Self::OneOf(choices) => choices.iter().map(Self::max_bytes).max().unwrap_or(1),
            Self::Repeated(text, (_, max)) => text.max_bytes().saturating_mul(*max.max(&1) as usize),
            Self::Character(_) => 4,
            Self::Number(..) | Self::TimeOfDay(_) | Self::Moment { pattern: None, .. } => 32,
            Self::Moment { .. } => 1024,
            Self::Lowercase(text) | Self::Capitalized(text) => text.max_bytes(),
        }
    }
}
