//! The column descriptions that Glue and the Hive metastore display. Engines take the schema from the
//! metadata file.

use super::super::format::schema::Type;

/// The servers reject longer column comments.
const MAX_COMMENT_CHARS: usize = 255;

pub(super) fn hive_type(data_type: &Type) -> String {
    match data_type {
        Type::Long => "bigint".to_owned(),
        Type::Time | Type::Uuid => "string".to_owned(),
        Type::Timestamptz => "timestamp".to_owned(),
        other if other.has_nanoseconds() => "timestamp".to_owned(),
        Type::Fixed(_) => "binary".to_owned(),
        Type::Decimal(precision, scale) => format!("decimal({precision},{scale})"),
        Type::List(element) => format!("array<{}>", hive_type(&element.data_type)),
        Type::Map(entry) => {
            format!("map<{},{}>", hive_type(&entry[0].data_type), hive_type(&entry[1].data_type))
        }
        Type::Struct(fields) => {
            let fields = fields.iter().map(|field| format!("{}:{}", field.name, hive_type(&field.data_type)));
            format!("struct<{}>", fields.collect::<Vec<_>>().join(","))
        }
        same => same.to_string(),
    }
}

pub(super) fn hive_comment(comment: &str) -> String {
    comment.replace(['\r', '\n'], " ").chars().take(MAX_COMMENT_CHARS).collect()
}
