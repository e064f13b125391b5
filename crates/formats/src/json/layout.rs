//! Caches the field order of the previous JSON record. Most records of a table have the same fields in the
//! same order, and comparing a name is faster than parsing it.

/// Maximum number of cached fields. The next constant limits the length of their names.
const MAX_CACHED_FIELDS: usize = 1024;
const MAX_CACHED_NAME_BYTES: usize = 128;

/// The fields of the last record that was decoded by name.
#[derive(Default)]
pub(super) struct Layout(Vec<CachedField>);

struct CachedField {
    /// All that stands before the value: white space, the name and the colon.
    name: Vec<u8>,
    column: Option<usize>,
}

impl Layout {
    /// If the field that begins `rest` was field `number`: how long its name is, and its column.
    #[inline]
    pub(super) fn find(&self, number: usize, rest: &[u8]) -> Option<(usize, Option<usize>)> {
        let known = self.0.get(number)?;
        rest.starts_with(&known.name).then_some((known.name.len(), known.column))
    }

    /// Notes that field `number` has this name, for the records that follow.
    pub(super) fn note(&mut self, number: usize, name: &[u8], column: Option<usize>) {
        if name.len() > MAX_CACHED_NAME_BYTES || number > self.0.len() || number == MAX_CACHED_FIELDS {
            return;
        }
        if number == self.0.len() {
            self.0.push(CachedField { name: Vec::new(), column });
        }
        let known = &mut self.0[number];
        known.name.clear();
        known.name.extend_from_slice(name);
        known.column = column;
    }
}
