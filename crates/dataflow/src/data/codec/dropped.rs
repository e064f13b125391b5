//! Finds the stored fields that a changed type no longer reads.
//!
//! Serde buffers `tag`, `untagged` and `flatten` values, and silently drops their unknown fields. To detect
//! that, a decoded value is encoded again, and its field names are compared with the stored ones. A missing
//! name is then garbled in the stored bytes: if they still decode to the same value, the field was dropped.
//! Otherwise it was read through an alias.

use std::collections::HashMap;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::{Decoder, StoredField};
use super::{CodecError, MAGIC, decode, has_same_bytes, to_tagged};

/// How many occurrences of a name are tested before it counts as an alias.
const MAX_TRIALS: usize = 16;

/// The fields that were dropped from the values of one state.
#[derive(Debug, Clone, Default)]
pub struct DroppedFields {
    /// The distinct field names, in discovery order.
    pub names: Vec<String>,
    aliases: Vec<String>,
}

impl DroppedFields {
    /// Adds the fields of the tagged value `stored` that are not in `value`, which was decoded from it.
    ///
    /// # Errors
    /// When `value` cannot be serialized.
    pub fn compare<T: Serialize + DeserializeOwned>(
        &mut self,
        stored: &[u8],
        value: &T,
    ) -> Result<(), CodecError> {
        let current = to_tagged(value)?;
        if has_same_bytes(stored, &current) {
            return Ok(());
        }
        self.find_dropped(stored, &current, &|garbled| {
            decode::<T>(garbled).and_then(|(value, _)| to_tagged(&value)).ok()
        })
    }

    fn find_dropped(
        &mut self,
        stored: &[u8],
        current: &[u8],
        reencode: &dyn Fn(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<(), CodecError> {
        let fields = fields_of(stored)?;
        let mut surplus: HashMap<&str, isize> = HashMap::new();
        fields.iter().for_each(|field| *surplus.entry(field.name).or_default() += 1);
        fields_of(current)?.iter().for_each(|field| *surplus.entry(field.name).or_default() -= 1);

        let is_unread = |field: &StoredField<'_>| {
            let mut garbled = stored.to_vec();
            let end = stored.len() - field.remaining_at_start;
            garbled[end - field.name.len()..end].fill(b'?');
            reencode(&garbled).is_some_and(|bytes| has_same_bytes(&bytes, current))
        };

        // Fields nested in a dropped field are not reported separately.
        let mut after_dropped = usize::MAX;
        for field in fields.iter().filter(|field| surplus[field.name] > 0) {
            let is_listed_in = |names: &[String]| names.iter().any(|name| name == field.name);
            if field.remaining_at_start > after_dropped || is_listed_in(&self.aliases) {
                continue;
            }
            if !is_listed_in(&self.names) {
                let occurrences = fields.iter().filter(|other| other.name == field.name);
                if !occurrences.take(MAX_TRIALS).any(is_unread) {
                    self.aliases.push(field.name.to_owned());
                    continue;
                }
                self.names.push(field.name.to_owned());
            }
            after_dropped = field.remaining_at_end;
        }
        Ok(())
    }
}

fn fields_of(tagged: &[u8]) -> Result<Vec<StoredField<'_>>, CodecError> {
    let mut fields = Vec::new();
    Decoder::new(&tagged[MAGIC.len()..]).list_fields(&mut fields)?;
    Ok(fields)
}
