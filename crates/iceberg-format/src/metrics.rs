//! Metrics modes (`write.metadata.metrics.*`), which limit the column statistics in manifests.
//!
//! Invariant: a truncated bound still bounds all values.

use std::collections::HashMap;

use crate::manifest::ContentFile;
use crate::metadata::Metadata;
use crate::schema::{Schema, Type};

pub(crate) const COLUMN_MODE_PREFIX: &str = "write.metadata.metrics.column.";
const DEFAULT_MODE: &str = "write.metadata.metrics.default";
const MAX_INFERRED_COLUMNS: &str = "write.metadata.metrics.max-inferred-column-defaults";

/// The statistics of one column. Each mode includes those of the modes before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MetricsMode {
    None,
    Counts,
    /// Bounds of at most this many characters or bytes.
    Truncate(u32),
    Full,
}

impl MetricsMode {
    const DEFAULT: Self = Self::Truncate(16);

    fn parse(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().as_str() {
            "none" => Some(Self::None),
            "counts" => Some(Self::Counts),
            "full" => Some(Self::Full),
            other => {
                let length = other.strip_prefix("truncate(")?.strip_suffix(')')?.parse().ok()?;
                (length > 0).then_some(Self::Truncate(length))
            }
        }
    }
}

/// The metrics modes of a table's columns.
#[derive(Debug, Clone)]
pub struct MetricsConfig {
    modes: HashMap<i32, MetricsMode>,
    /// The mode of the columns outside the current schema.
    default: MetricsMode,
    /// The properties that are ignored, because their values are not modes.
    pub invalid_properties: Vec<String>,
}

impl MetricsConfig {
    /// All statistics, without truncation.
    pub fn full() -> Self {
        Self { modes: HashMap::new(), default: MetricsMode::Full, invalid_properties: Vec::new() }
    }

    pub fn of(table: &Metadata) -> Self {
        let mut invalid_properties = Vec::new();
        let mut configured = |property: &str| {
            let mode = MetricsMode::parse(table.property(property)?);
            if mode.is_none() {
                invalid_properties.push(property.to_owned());
            }
            mode
        };
        let default = configured(DEFAULT_MODE);
        let max_inferred =
            table.property(MAX_INFERRED_COLUMNS).and_then(|count| count.parse().ok()).unwrap_or(100);

        let mut primitives = table.schema.full_names();
        primitives.retain(|(id, _)| {
            table.schema.find(*id).is_some_and(|column| column.data_type.inner().is_empty())
        });
        let mut modes = HashMap::new();
        for (index, (id, name)) in primitives.into_iter().enumerate() {
            let inferred = if index < max_inferred { MetricsMode::DEFAULT } else { MetricsMode::None };
            let own = configured(&format!("{COLUMN_MODE_PREFIX}{name}"));
            modes.insert(id, own.or(default).unwrap_or(inferred));
        }
        Self { modes, default: default.unwrap_or(MetricsMode::DEFAULT), invalid_properties }
    }

    /// The length to which a Parquet writer may truncate its statistics without changing any bound.
    pub fn statistics_bytes(&self) -> Option<usize> {
        let longest = self.modes.values().copied().fold(self.default.max(MetricsMode::DEFAULT), Ord::max);
        match longest {
            MetricsMode::Truncate(length) => Some((length as usize + 1) * size_of::<char>()),
            _ => None,
        }
    }

    /// Removes and truncates the statistics of a file with this schema.
    pub fn apply(&self, file: &mut ContentFile, schema: &Schema) {
        let mode = |id: i32| self.modes.get(&id).copied().unwrap_or(self.default);
        for counts in [&mut file.sizes, &mut file.values, &mut file.nulls, &mut file.nans] {
            counts.retain(|(id, _)| mode(*id) > MetricsMode::None);
        }

        for (bounds, is_upper) in [(&mut file.lower, false), (&mut file.upper, true)] {
            let limit = |(id, bound): (i32, Vec<u8>)| {
                let limited = match (mode(id), &schema.find(id)?.data_type) {
                    (MetricsMode::None | MetricsMode::Counts, _) => return None,
                    (MetricsMode::Truncate(length), Type::String) => {
                        let characters = std::str::from_utf8(&bound).ok()?.chars().collect();
                        let successor = |last: char| (last..=char::MAX).nth(1);
                        String::from_iter(truncate(characters, length, is_upper, successor)?).into_bytes()
                    }
                    (MetricsMode::Truncate(length), Type::Binary | Type::Fixed(_)) => {
                        truncate(bound, length, is_upper, |last| last.checked_add(1))?
                    }
                    _ => bound,
                };
                Some((id, limited))
            };
            *bounds = bounds.drain(..).filter_map(limit).collect();
        }
    }
}

/// Shortens a bound. An upper bound is rounded up; the result is `None` if that is impossible.
fn truncate<T>(
    mut bound: Vec<T>,
    length: u32,
    is_upper: bool,
    successor: impl Fn(T) -> Option<T>,
) -> Option<Vec<T>> {
    let rounds_up = is_upper && bound.len() > length as usize;
    bound.truncate(length as usize);
    if !rounds_up {
        return Some(bound);
    }

    loop {
        if let Some(next) = successor(bound.pop()?) {
            bound.push(next);
            return Some(bound);
        }
    }
}
