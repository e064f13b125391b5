//! Describes a result column with PostgreSQL's types.

use streamkeeper_pg_catalog::Type;
use streamkeeper_types::schema::Field;

use crate::values::{type_modifier, type_of};

/// A column of a result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub(crate) name: String,
    pub(crate) data_type: Type,
    pub(crate) modifier: i32,
}

impl Column {
    pub(crate) fn from_field(field: &Field) -> Self {
        Self {
            name: field.name.clone(),
            data_type: type_of(&field.data_type.kind),
            modifier: type_modifier(&field.data_type.kind),
        }
    }

    pub fn new(name: &str, data_type: Type) -> Self {
        Self { name: name.to_owned(), data_type, modifier: -1 }
    }
}
