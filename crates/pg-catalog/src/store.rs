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
    ReferencedColumns,
    /// The indexes.
    Keys,
    Constraints,
    ForeignKeys,
    Checks,
    Defaults,
    Sequences,
    Comments,
    Functions,
    Materialized,
    Dependencies,
    RewriteRules,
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
                "relkind \"char\"; oid oid; relname name; relnamespace oid; table_schema name; relnatts int2; relhasindex bool;
                relchecks int2; relhastriggers bool"
            }
            Store::Attributes | Store::Columns => {
                "relkind \"char\"; attrelid oid; attname name; atttypid oid; attnum int2; atttypmod int4; attnotnull bool;
                table_schema name; table_name name; relname name; adbin text; attidentity \"char\""
            }
            Store::Keys => {
                "oid oid; conname name; connamespace oid; table_schema name; indrelid oid; table_name name; indnatts int2;
                indkey int2vector; indoption int2vector; indisunique bool; indisprimary bool"
            }
            Store::KeyColumns | Store::ReferencedColumns => {
                "table_schema name; table_name name; relname name; attname name; attnum int2; position_in_unique_constraint int4"
            }
            Store::Constraints | Store::ForeignKeys | Store::Checks => {
                "contype \"char\"; oid oid; conname name; connamespace oid; table_schema name; conrelid oid; table_name name;
                conindid oid; conkey int2[]; conbin text; confrelid oid; confkey int2[]; unique_constraint_name name;
                confupdtype \"char\"; confdeltype \"char\"; update_rule varchar; delete_rule varchar"
            }
            Store::Defaults => "adrelid oid; adnum int2; adbin text",
            Store::Sequences => "seqrelid oid; seqtypid oid; seqstart int8; seqincrement int8; seqmax int8; seqmin int8",
            Store::Dependencies | Store::RewriteRules => "deptype \"char\"; objid oid; refobjid oid",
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
