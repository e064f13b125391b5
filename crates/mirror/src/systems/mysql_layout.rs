//! Chooses column types with which a table fits MySQL's limits on rows and keys. Performs no I/O.
//!
//! The mapped types store strings in utf8mb4, and MySQL reserves four bytes for each character. A table that
//! exists at the source can thus be too large in its target, and then needs another [`Layout`].

use crate::expansion::alteration::column_comment;
use crate::expansion::target::Target;
use crate::schema::{Column, OriginalType};
use crate::types::ColumnType;

const UTF8_CHAR_BYTES: u64 = 4;
const MAX_ROW_BYTES: u64 = 65_535;
const MAX_COLUMNS: usize = 1017;
const MAX_KEY_BYTES: u64 = 3072;
/// The characters that InnoDB can index, less some room for numeric columns.
const KEY_CHARS: u32 = 720;
/// A key column without a declared length gets at least this room, so that it holds more than a few values.
const MIN_KEY_COLUMN_CHARS: u32 = 32;
/// A shorter `varchar` takes no more room in an InnoDB page than a `longtext`.
const MIN_OFF_PAGE_CHARS: u32 = 6;

/// The header, transaction id and roll pointer of an InnoDB record.
const RECORD_OVERHEAD_BYTES: u64 = 18;
const PAGE_OVERHEAD_BYTES: u64 = 132;
const MAX_RECORD_BYTES: u64 = 16_383;

/// MariaDB stores the names and comments of a table's columns in a block of limited size.
const MAX_DEFINITION_BYTES: usize = 65_535 - 288;
const COLUMN_DEFINITION_BYTES: usize = 18;

/// The properties of a server that decide which tables it can create.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServerLimits {
    pub(super) is_mariadb: bool,
    pub(super) page_bytes: u64,
    /// Whether InnoDB rejects a table whose largest row would not fit a page.
    pub(super) is_strict: bool,
}

/// The ways to declare a table's strings, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// The mapped types.
    Mapped,
    /// The source's own types and character sets. Strings from elsewhere become `longtext`.
    Compact,
    /// Like `Compact`, for a source that indexes only prefixes: the key's strings share the room of the index.
    SharedKey,
}

/// A column's type in DDL.
pub(super) struct StorageType {
    pub(super) declaration: String,
    char_bytes: u64,
}

impl From<String> for StorageType {
    fn from(declaration: String) -> Self {
        Self { declaration, char_bytes: UTF8_CHAR_BYTES }
    }
}

impl From<&OriginalType> for StorageType {
    fn from(original: &OriginalType) -> Self {
        Self { declaration: original.declaration.clone(), char_bytes: original.char_bytes }
    }
}

/// The largest size of a value, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Size {
    Fixed(u64),
    /// A `char` in a multi-byte character set, whose size only InnoDB varies.
    Padded(u64),
    Variable(u64),
    /// A large object. The size is that of its length and its pointer.
    Large(u64),
}

impl StorageType {
    fn size(&self) -> Size {
        let name = self.declaration.split(['(', ' ']).next().unwrap_or_default();
        let parameters = self.declaration.split(['(', ')']).nth(1).unwrap_or_default();
        let mut numbers = parameters.split(',').map(|number| number.trim().parse::<u64>().unwrap_or(0));
        let length = numbers.next().unwrap_or(0);
        let scale = numbers.next().unwrap_or(0);
        let label_count = self.declaration.matches("','").count() as u64 + 1;
        let decimal_bytes = |digits: u64| digits / 9 * 4 + (digits % 9).div_ceil(2);

        match name {
            "varchar" => Size::Variable(length * self.char_bytes),
            "varbinary" => Size::Variable(length),
            "char" if self.char_bytes > 1 => Size::Padded(length * self.char_bytes),
            "char" | "binary" => Size::Fixed(length),
            "boolean" | "tinyint" | "year" => Size::Fixed(1),
            "smallint" => Size::Fixed(2),
            "mediumint" | "date" => Size::Fixed(3),
            "int" | "integer" | "float" | "inet4" => Size::Fixed(4),
            "bigint" | "double" => Size::Fixed(8),
            "uuid" | "inet6" => Size::Fixed(16),
            "bit" => Size::Fixed(length.div_ceil(8)),
            "decimal" => Size::Fixed(decimal_bytes(length.saturating_sub(scale)) + decimal_bytes(scale)),
            "time" => Size::Fixed(3 + length.div_ceil(2)),
            "timestamp" => Size::Fixed(4 + length.div_ceil(2)),
            "datetime" => Size::Fixed(5 + length.div_ceil(2)),
            "enum" => Size::Fixed(if label_count < 256 { 1 } else { 2 }),
            "set" => Size::Fixed(if label_count > 32 { 8 } else { label_count.div_ceil(8) }),
            "tinytext" | "tinyblob" => Size::Large(9),
            "text" | "blob" => Size::Large(10),
            "mediumtext" | "mediumblob" => Size::Large(11),
            _ => Size::Large(12),
        }
    }
}

impl Size {
    fn in_row(self) -> u64 {
        match self {
            Self::Fixed(bytes) | Self::Padded(bytes) | Self::Large(bytes) => bytes,
            Self::Variable(bytes) => bytes + if bytes < 256 { 1 } else { 2 },
        }
    }

    /// The bytes that the server expects in the record itself, after moving long values to other pages.
    fn in_page(self, server: ServerLimits) -> u64 {
        let (max_inline_bytes, pointer_bytes) = if server.is_mariadb { (255, 20) } else { (40, 40) };
        match self {
            Self::Fixed(bytes) => bytes,
            Self::Padded(bytes) | Self::Variable(bytes) if bytes <= max_inline_bytes => bytes + 1,
            _ => pointer_bytes + 1,
        }
    }

    /// `None` for a value that cannot be indexed as a whole.
    fn in_key(self) -> Option<u64> {
        match self {
            Self::Fixed(bytes) | Self::Padded(bytes) | Self::Variable(bytes) => Some(bytes),
            Self::Large(_) => None,
        }
    }
}

/// The characters that the index has for each key column without a declared length.
fn key_room(target: &Target<'_>) -> u32 {
    let mut room = KEY_CHARS;
    let mut unbounded_columns = 0;
    for column in target.columns.iter().filter(|column| target.key.contains(&column.name)) {
        match column.column_type {
            ColumnType::Varchar(length) => room = room.saturating_sub(length),
            ColumnType::String | ColumnType::Bytes => unbounded_columns += 1,
            _ => {}
        }
    }
    (room / unbounded_columns.max(1)).max(MIN_KEY_COLUMN_CHARS)
}

impl Layout {
    /// The first layout in which the target fits, or else the last one.
    pub(super) fn choose(target: &Target<'_>, server: ServerLimits) -> Self {
        let fits = |layout: &Self| layout.problems(target, server).is_empty();
        [Self::Mapped, Self::Compact].into_iter().find(fits).unwrap_or(Self::SharedKey)
    }

    pub(super) fn storage_type(self, target: &Target<'_>, column: &Column) -> StorageType {
        let is_key = target.key.contains(&column.name);
        if let Some(original) = target.original_type(column).filter(|original| original.is_preferred) {
            let declaration = &original.declaration;
            // Without `explicit_defaults_for_timestamp`, a bare `timestamp` would follow the clock at each update.
            return StorageType::from(match (&column.column_type, is_key) {
                (ColumnType::TimestampLtz(digits), true) => {
                    format!("{declaration} DEFAULT CURRENT_TIMESTAMP({digits})")
                }
                (ColumnType::TimestampLtz(_), false) => format!("{declaration} NULL"),
                _ => declaration.clone(),
            });
        }
        if is_key {
            return self.key_type(target, column);
        }
        if self == Self::Mapped {
            return column.column_type.to_mysql(None).into();
        }
        match (target.original_type(column), &column.column_type) {
            (Some(original), _) => original.into(),
            (None, ColumnType::Varchar(MIN_OFF_PAGE_CHARS..)) => ColumnType::String.to_mysql(None).into(),
            (None, other) => other.to_mysql(None).into(),
        }
    }

    fn key_type(self, target: &Target<'_>, column: &Column) -> StorageType {
        let mapped = |room: u32| StorageType::from(column.column_type.to_mysql(Some(room)));
        let room = key_room(target);
        let Some(original) = target.original_type(column).map(StorageType::from) else {
            let is_binary = column.column_type == ColumnType::Bytes;
            return mapped(if is_binary { room * UTF8_CHAR_BYTES as u32 } else { room });
        };

        let share = KEY_CHARS / target.key.len() as u32;
        let is_longer_than = |bytes: u64| original.size().in_key().is_none_or(|own| own > bytes);
        match self {
            Self::SharedKey if is_longer_than(u64::from(share) * UTF8_CHAR_BYTES) => match column.column_type
            {
                ColumnType::Bytes => mapped(share * UTF8_CHAR_BYTES as u32),
                _ => ColumnType::String.to_mysql(Some(share)).into(),
            },
            _ if original.size().in_key().is_none() => mapped(room),
            Self::Mapped if column.column_type != ColumnType::Bytes || !is_longer_than(room.into()) => {
                mapped(room)
            }
            _ => original,
        }
    }

    /// The limits that the target exceeds in this layout, each with its remedy.
    pub(super) fn problems(self, target: &Target<'_>, server: ServerLimits) -> Vec<String> {
        let nullable_count = target.columns.len().saturating_sub(target.key.len());
        let mut row_bytes = nullable_count.div_ceil(8) as u64;
        let mut record_bytes = row_bytes + RECORD_OVERHEAD_BYTES;
        let mut definition_bytes = 0;
        let mut key_bytes = 0;
        let mut problems = Vec::new();
        for column in &target.columns {
            let storage_type = self.storage_type(target, column);
            let size = storage_type.size();
            row_bytes += size.in_row();
            record_bytes += size.in_page(server);
            definition_bytes += COLUMN_DEFINITION_BYTES + column.name.len();
            definition_bytes += column_comment(target, &storage_type.declaration).len();

            match size.in_key() {
                _ if !target.key.contains(&column.name) => {}
                Some(bytes) => key_bytes += bytes,
                None => problems.push(format!(
                    "MySQL cannot index its key column `{}` as {}. Declare it as STRING in `column-types`",
                    column.name, storage_type.declaration
                )),
            }
        }

        let max_key_columns = if server.is_mariadb { 32 } else { 16 };
        if target.key.len() > max_key_columns {
            problems.push(format!(
                "its key has {} columns, and the server allows {max_key_columns}. Set `primary-keys` in a transform",
                target.key.len()
            ));
        }
        if key_bytes > MAX_KEY_BYTES {
            problems.push(format!(
                "its key ({}) takes {key_bytes} bytes, and the server allows {MAX_KEY_BYTES}. Declare its strings as \
                 BYTES, or as a shorter VARCHAR(n), in `column-types` or with --column-type",
                target.key.join(", ")
            ));
        }

        let max_record_bytes =
            MAX_RECORD_BYTES.min(server.page_bytes.saturating_sub(PAGE_OVERHEAD_BYTES) / 2);
        let excess = if target.columns.len() > MAX_COLUMNS {
            Some(format!("it has {} columns, and the server allows {MAX_COLUMNS}", target.columns.len()))
        } else if row_bytes > MAX_ROW_BYTES {
            Some(format!("its row size is {row_bytes} bytes, and the server allows {MAX_ROW_BYTES}"))
        } else if server.is_strict && record_bytes >= max_record_bytes {
            Some(format!(
                "its row size in a page is {record_bytes} bytes, and InnoDB needs less than {max_record_bytes}"
            ))
        } else if server.is_mariadb && definition_bytes > MAX_DEFINITION_BYTES {
            Some(format!(
                "its definition takes {definition_bytes} bytes, and MariaDB allows {MAX_DEFINITION_BYTES}"
            ))
        } else {
            None
        };
        problems.extend(
            excess.map(|excess| format!("{excess}. Omit columns in the `projection` of a transform")),
        );
        problems
    }
}
