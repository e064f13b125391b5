//! Caches the field order of the previous JSON record. Most records of a table have the same fields in the
//! same order, and comparing a name is faster than parsing it.

/// Maximum number of cached fields. The next constant limits the length of their names.
const FIELDS: usize = 1024;
const NAME: usize = 128;

/// The fields of the last record that was decoded by name.
#[derive(Default)]
pub(super) struct Layout(Vec<Known>);

struct Known {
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
        if name.len() > NAME || number > self.0.len() || number == FIELDS {
            return;
        }
        if number == self.0.len() {
            self.0.push(Known { name: Vec::new(), column });
        }
        let known = &mut self.0[number];
        known.name.clear();
        known.name.extend_from_slice(name);
        known.column = column;
    }
}
