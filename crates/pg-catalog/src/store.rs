//! The row stores that back the system tables, and their columns.

/// A set of stored rows that backs one or more system tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Store {
    /// No rows.
    Empty,
    /// A single row, for tables whose columns are all constants or expressions.
    One,
    Methods,
    Collations,
    Keywords,
    Schemas,
    Types,
    Classes,
    Relations,
    Tables,
    Views,
    Attributes,
    Columns,
    KeyColumns,
    Keys,
    Comments,
    Functions,
    Materialized,
    /// The server's connections.
    Activity,
    /// The session's settings. This variant must stay last, because it determines the number of stores.
    Settings,
}

impl Store {
    pub(crate) fn columns(self) -> &'static str {
        match self {
            Store::Empty | Store::One => "is_there bool",
            Store::Methods => "oid oid; amname name; amtype \"char\"",
            Store::Collations => "oid oid; collname name; collprovider \"char\"",
            Store::Keywords => "word text",
            Store::Schemas => "oid oid; nspname name",
            Store::Types => {
                "oid oid; typname name; typtype \"char\"; typcategory \"char\"; typelem oid; typarray oid; prefix text"
            }
            Store::Classes | Store::Relations | Store::Tables | Store::Views => {
                "relkind \"char\"; oid oid; relname name; relnamespace oid; table_schema name; relnatts int2; relhasindex bool"
            }
            Store::Attributes | Store::Columns | Store::KeyColumns => {
                "relkind \"char\"; attrelid oid; attname name; atttypid oid; attnum int2; atttypmod int4; attnotnull bool;
                table_schema name; table_name name; relname name"
            }
            Store::Keys => {
                "oid oid; conname name; connamespace oid; table_schema name; indrelid oid; table_name name; indnatts int2;
                indkey int2vector; conkey int2[]; indoption int2vector"
            }
            Store::Comments => "objoid oid; objsubid int4; description text",
            Store::Functions => "oid oid; proname name; prorettype oid; proargtypes oidvector",
            Store::Materialized => "relid oid; schemaname name; relname name; hasindexes bool; definition text",
            Store::Activity => {
                "pid int4; usename name; datname name; application_name text; client_addr text; client_port int4;
                backend_start timestamptz; query_start timestamptz; state_change timestamptz; state text; query text"
            }
            Store::Settings => "name text; setting text",
        }
    }
}
