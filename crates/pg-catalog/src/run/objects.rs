//! System information functions for catalog objects and the session, and the display names of OIDs.

use std::collections::BTreeMap;

use super::{Call, Executor, Function, function};
use crate::catalog::{Class, ClassKind, oid_for_name};
use crate::names::{parse_qualified_name, quote};
use crate::{Result, Type, Type as T, Value, error, tables};

/// Default values of settings that clients query. The session's own values take precedence.
const DEFAULT_SETTINGS: &[(&str, &str)] = &[
    ("default_table_access_method", "heap"),
    ("jit", "off"),
    ("max_identifier_length", "63"),
    ("max_index_keys", "32"),
    ("server_version", "15.0"),
    ("server_version_num", "150000"),
];

const VERSION: &str = concat!("PostgreSQL 15.0 (Streamkeeper ", env!("CARGO_PKG_VERSION"), "), 64-bit");

/// Privilege inquiry functions. They always return true, because authorization is checked when a statement
/// runs.
const PRIVILEGE_FUNCTIONS: &str = "has_table_privilege has_schema_privilege has_database_privilege has_column_privilege \
    has_any_column_privilege has_function_privilege has_sequence_privilege has_type_privilege has_language_privilege \
    has_server_privilege has_tablespace_privilege pg_has_role";

/// Functions that describe kinds of objects that Streamkeeper does not have. They always return NULL.
const STUB_FUNCTIONS: &str = "pg_get_ruledef pg_get_triggerdef pg_get_partkeydef pg_get_statisticsobjdef_columns \
    pg_get_statisticsobjdef pg_get_function_result pg_get_function_arguments pg_get_function_identity_arguments \
    pg_get_functiondef pg_get_function_sqlbody pg_get_partition_constraintdef shobj_description";

#[rustfmt::skip]
pub(super) static FUNCTIONS: &[Function] = &[
    function("version", &[], T::TEXT, |_| Ok(VERSION.into())),
    function("current_user session_user user current_role", &[], T::NAME, |c| Ok(c.executor.session.user().into())),
    function("current_database current_catalog", &[], T::NAME, |c| Ok(c.executor.session.database().into())),
    function("current_schema", &[], T::NAME, |c| Ok(c.executor.session.search_path().first().map(String::as_str).into())),
    function("current_schemas", &[T::BOOL], T::NAME_ARRAY, |c| {
        Ok(Value::array(c.get(0).is_true().then_some("pg_catalog").into_iter().chain(c.executor.session.search_path().iter().map(String::as_str))))
    }),
    function("pg_backend_pid", &[], T::INT4, |c| Ok(c.executor.session.process_id().into())),
    function("pg_cancel_backend", &[T::INT4], T::BOOL, |c| Ok(c.executor.session.signal(c.int(0) as i32, false)?.into())),
    function("pg_terminate_backend", &[T::INT4], T::BOOL, |c| Ok(c.executor.session.signal(c.int(0) as i32, true)?.into())),
    function("pg_blocking_pids", &[T::INT4], Type(1007), |_| Ok(Value::array([0; 0]))),
    function("now current_timestamp transaction_timestamp", &[], T::TIMESTAMPTZ, |c| {
        Ok(crate::time::to_postgres_micros(c.executor.session.transaction_start()).into())
    }),
    function("statement_timestamp", &[], T::TIMESTAMPTZ, |c| Ok(c.executor.statement_start_micros.into())),
    function("pg_stat_get_numscans", &[T::OID], T::INT8, |_| Ok(0.into())),
    function("_row_count", &[T::OID], T::INT8, |c| Ok(table_size(c)?.map(|(rows, _)| rows as i64).into())),
    function("pg_is_in_recovery pg_is_wal_replay_paused", &[], T::BOOL, |_| Ok(false.into())),
    function("pg_my_temp_schema", &[], T::OID, |_| Ok(0.into())),
    function("pg_is_other_temp_schema pg_relation_is_publishable", &[T::OID], T::BOOL, |_| Ok(false.into())),
    function("pg_advisory_unlock_all", &[], T::VOID, |_| Ok("".into())),
    function("pg_client_encoding", &[], T::NAME, |c| Ok(c.executor.setting("client_encoding").map_or("UTF8".into(), Value::from))),
    function("getdatabaseencoding", &[], T::NAME, |_| Ok("UTF8".into())),
    function("pg_encoding_to_char", &[T::INT4], T::NAME, |c| Ok((if c.int(0) == 6 { "UTF8" } else { "" }).into())),
    function("current_setting", &[T::TEXT, T::BOOL], T::TEXT, |c| match c.executor.setting(c.str(0)) {
        None if !c.get(1).is_true() => Err(error("42704", format!("unrecognized configuration parameter \"{}\"", c.str(0)))),
        value => Ok(value.into()),
    }).with_required_args(1),
    function("set_config", &[T::TEXT, T::TEXT, T::BOOL], T::TEXT, |c| {
        // A default may belong to a setting that the session does not have.
        let name = c.str(0).to_lowercase();
        if !DEFAULT_SETTINGS.contains(&(&*name, c.str(1))) || c.executor.session.setting(&name).is_some() {
            c.executor.session.set(&name, c.str(1), c.get(2).is_true())?;
        }
        Ok(c.executor.setting(c.str(0)).map_or(c.get(1).clone(), Value::from))
    }),
    function(PRIVILEGE_FUNCTIONS, &[T::ANY, T::ANY], T::BOOL, |_| Ok(true.into())),
    function(STUB_FUNCTIONS, &[T::OID, T::ANY], T::TEXT, |_| Ok(Value::Null)).with_required_args(1),
    function("pg_partition_ancestors", &[T::REGCLASS], T::REGCLASS, |_| Ok(Value::array([0; 0]))),
    function("pg_get_serial_sequence", &[T::TEXT, T::TEXT], T::TEXT, |c| {
        let table = c.executor.resolve_object_name(c.str(0), T::REGCLASS)?.oid();
        Ok((c.executor.catalog)().sequence_name(table, c.str(1)).into())
    }),
    function("pg_get_expr", &[T::TEXT, T::OID, T::BOOL], T::TEXT, |c| Ok(c.get(0).clone())).with_required_args(2),
    function("pg_tablespace_location", &[T::OID], T::TEXT, |_| Ok("".into())),
    function("pg_get_userbyid", &[T::OID], T::NAME, |c| match c.int(0) {
        10 => Ok(c.executor.session.user().into()),
        oid => Ok(format!("unknown (OID={oid})").into()),
    }),
    function("pg_table_is_visible", &[T::OID], T::BOOL, |c| Ok(c.class_argument().map(|class| c.executor.is_visible(class)).into())),
    function("pg_type_is_visible pg_function_is_visible pg_collation_is_visible pg_opclass_is_visible", &[T::OID], T::BOOL, |_| {
        Ok(true.into())
    }),
    function("to_regclass", &[T::TEXT], T::REGCLASS, |c| Ok(c.executor.resolve_object_name(c.str(0), T::REGCLASS).ok().into())),
    function("to_regtype", &[T::TEXT], T::REGTYPE, |c| Ok(c.executor.resolve_object_name(c.str(0), T::REGTYPE).ok().into())),
    function("to_regnamespace", &[T::TEXT], T::REGNAMESPACE, |c| Ok(c.executor.resolve_object_name(c.str(0), T::REGNAMESPACE).ok().into())),
    function("obj_description", &[T::OID, T::NAME], T::TEXT, |c| {
        let class = c.class_argument().filter(|class| class.table_oid.is_none() && matches!(c.str(1), "" | "pg_class"));
        Ok(class.and_then(|class| class.relation.comment.as_deref()).into())
    }).with_required_args(1),
    function("col_description", &[T::OID, T::INT4], T::TEXT, |c| {
        let class = c.class_argument().filter(|class| class.table_oid.is_none());
        Ok(class.and_then(|class| class.relation.columns.get(to_zero_based(c.int(1))?)?.comment.as_deref()).into())
    }),
    function("pg_get_viewdef", &[T::REGCLASS, T::ANY], T::TEXT, |c| {
        Ok(c.class_argument().and_then(|class| class.relation.view.as_deref()).into())
    }).with_required_args(1),
    function("pg_get_constraintdef", &[T::OID, T::BOOL], T::TEXT, |c| {
        Ok((c.executor.catalog)().constraint_definition(c.get(0).oid(), |schema, name| c.executor.schema_of(name) == Some(schema)).into())
    }).with_required_args(1),
    function("pg_get_indexdef", &[T::OID, T::INT4, T::BOOL], T::TEXT, index_definition).with_required_args(1),
    function("pg_table_size pg_total_relation_size pg_relation_size", &[T::REGCLASS], T::INT8, |c| {
        Ok(table_size(c)?.map(|(_, bytes)| bytes as i64).into())
    }),
    function("pg_indexes_size", &[T::REGCLASS], T::INT8, |c| Ok(c.class_argument().map(|_| 0).into())),
    function("pg_database_size pg_tablespace_size", &[T::ANY], T::INT8, |_| Ok(Value::Null)),
    function("pg_size_pretty", &[T::INT8], T::TEXT, |c| Ok(pretty_size(c.int(0)).into())),
    function("format_type", &[T::OID, T::INT4], T::TEXT, |c| Ok(match c.get(0) {
        Value::Null => Value::Null,
        Value::Int(0) => "-".into(),
        _ => c.type_argument().format(if c.get(1).is_null() { -1 } else { c.int(1) as i32 }).into(),
    })).non_strict(),
    function("_type_name", &[T::OID], T::NAME, |c| Ok(c.type_argument().typname().into())),
    function("_type_size", &[T::OID], T::INT2, |c| Ok(c.type_argument().size().into())),
    function("_type_storage", &[T::OID], T::CHAR, |c| Ok(c.type_argument().storage().into())),
    function("_type_collation", &[T::OID], T::OID, |c| Ok(c.type_argument().collation().into())),
    function("_type_element", &[T::OID], T::OID, |c| Ok(c.type_argument().element().map_or(0, |element| element.0).into())),
    function("_pg_char_max_length", &[T::OID, T::INT4], T::INT4, |c| {
        Ok((matches!(c.type_argument(), T::VARCHAR | T::BPCHAR) && c.int(1) >= 4).then(|| c.int(1) - 4).into())
    }),
    function("_pg_numeric_precision", &[T::OID, T::INT4], T::INT4, |c| Ok(match c.type_argument() {
        T::NUMERIC if c.int(1) >= 4 => ((c.int(1) - 4) >> 16).into(),
        T::FLOAT4 => 24.into(),
        T::FLOAT8 => 53.into(),
        data_type => data_type.is_integer().then(|| data_type.size() * 8).into(),
    })),
    function("_pg_numeric_scale", &[T::OID, T::INT4], T::INT4, |c| Ok(match c.type_argument() {
        T::NUMERIC if c.int(1) >= 4 => ((c.int(1) - 4) & 0xffff).into(),
        data_type => data_type.is_integer().then_some(0).into(),
    })),
    function("_pg_datetime_precision", &[T::OID, T::INT4], T::INT4, |c| Ok(match c.type_argument() {
        T::DATE => 0.into(),
        T::TIME | T::TIMESTAMP | T::TIMESTAMPTZ if c.int(1) >= 0 => c.int(1).into(),
        T::TIME | T::TIMESTAMP | T::TIMESTAMPTZ | T::INTERVAL => 6.into(),
        _ => Value::Null,
    })),
];

fn to_zero_based(number: i64) -> Option<usize> {
    usize::try_from(number).ok()?.checked_sub(1)
}

/// Accessors for the catalog object that the first argument identifies.
impl<'b> Call<'_, 'b> {
    fn class_argument(&self) -> Option<&'b Class> {
        (self.executor.catalog)().classes.get(&self.get(0).oid())
    }

    fn index_argument(&self) -> Option<&'b Class> {
        self.class_argument().filter(|class| class.table_oid.is_some())
    }

    fn type_argument(&self) -> Type {
        Type(self.get(0).oid())
    }
}

fn index_definition(call: &mut Call) -> Result<Value> {
    let Some(index) = call.index_argument() else { return Ok(Value::Null) };
    if let Some(position) = to_zero_based(call.int(1)) {
        return Ok(index.columns().get(position).map_or(String::new(), |column| quote(&column.name)).into());
    }
    let is_short = call.get(2).is_true() && call.executor.is_visible(index);
    let schema = if is_short { String::new() } else { quote(&index.relation.schema) + "." };
    let name = quote(&index.name);
    let table = quote(&index.relation.name);
    let unique = if index.kind == ClassKind::Index { "" } else { "UNIQUE " };
    Ok(format!("CREATE {unique}INDEX {name} ON {schema}{table} USING btree ({})", index.column_list()).into())
}

/// The row count and byte size of the relation in the first argument, if they are known.
fn table_size(call: &mut Call) -> Result<Option<(u64, u64)>> {
    let Some(class) = call.class_argument() else { return Ok(None) };
    if class.table_oid.is_some() || class.relation.view.is_some() || tables::is_system(&class.relation.schema)
    {
        return Ok(Some((0, 0)));
    }
    // Charge extra steps and check the limits first, because reading the size queries other processes, which
    // is slow.
    call.executor.charge_steps(2_000)?;
    call.executor.check_with_session()?;
    Ok(call.executor.session.size(&class.relation))
}

/// Formats a size as `pg_size_pretty` does, in the smallest unit in which the number is below 10,240.
fn pretty_size(bytes: i64) -> String {
    let sign = bytes.signum();
    let bytes = bytes.unsigned_abs();
    let rounded = |power: u32| if power == 0 { bytes } else { (bytes >> (10 * power - 1)).div_ceil(2) };
    let power = (0..5).find(|power| rounded(*power) < 10_240).unwrap_or(5);
    format!("{} {}", sign * rounded(power) as i64, ["bytes", "kB", "MB", "GB", "TB", "PB"][power as usize])
}

impl Executor<'_> {
    fn setting(&self, name: &str) -> Option<String> {
        let name = name.to_lowercase();
        let default =
            || DEFAULT_SETTINGS.iter().find(|setting| setting.0 == name).map(|setting| setting.1.to_owned());
        self.session.setting(&name).or_else(default)
    }

    pub(super) fn settings(&self) -> BTreeMap<String, String> {
        DEFAULT_SETTINGS
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()))
            .chain(self.session.settings())
            .collect()
    }

    /// The schema in which the search path finds a relation.
    fn schema_of(&self, name: &str) -> Option<&str> {
        let listed = || self.session.search_path().iter().map(String::as_str);
        let implicit =
            ["pg_temp", "pg_catalog"].into_iter().filter(|schema| listed().all(|other| other != *schema));
        let by_name = &(self.catalog)().by_name;
        implicit.chain(listed()).find(|schema| by_name.contains_key(&((*schema).to_owned(), name.to_owned())))
    }

    fn is_visible(&self, class: &Class) -> bool {
        self.schema_of(&class.name) == Some(&*class.relation.schema)
    }

    /// Converts an OID to a value of an OID alias type such as `regclass`, which is displayed as a name.
    pub(super) fn reg_value(&self, oid: u32, kind: Type) -> Value {
        let name = match kind {
            _ if oid == 0 => Some("-".to_owned()),
            Type::REGCLASS => (self.catalog)().classes.get(&oid).map(|class| match self.is_visible(class) {
                true => quote(&class.name),
                false => format!("{}.{}", quote(&class.relation.schema), quote(&class.name)),
            }),
            Type::REGTYPE => Some(Type(oid).name()).filter(|name| *name != "???").map(str::to_owned),
            Type::REGNAMESPACE => {
                (self.catalog)().schemas.iter().find(|schema| *schema.1 == oid).map(|schema| quote(schema.0))
            }
            Type::REGROLE if oid == 10 => Some(quote(self.session.user())),
            _ => None,
        };
        Value::Reg(oid, name.unwrap_or_else(|| oid.to_string()).into())
    }

    /// Resolves an object's name or numeric OID to a value of the OID alias type `kind`.
    pub(super) fn resolve_object_name(&self, text: &str, kind: Type) -> Result<Value> {
        let missing = |code, what: &str| error(code, format!("{what} \"{text}\" does not exist"));
        if let Ok(oid) = text.parse() {
            return Ok(self.reg_value(oid, kind));
        }
        if kind == Type::REGTYPE {
            return Ok(
                self.reg_value(Type::from_sql_name(text).ok_or_else(|| missing("42704", "type"))?.0, kind)
            );
        }
        let mut parts = parse_qualified_name(text).map_err(|_| error("42602", "invalid name syntax"))?;
        let name = parts.pop().unwrap_or_default();
        let schema = parts.pop();
        let oid = match kind {
            Type::REGCLASS => {
                let find = |schema: &str| (self.catalog)().by_name.get(&(schema.to_owned(), name.clone()));
                let found = schema.as_deref().or_else(|| self.schema_of(&name)).and_then(find);
                *found.ok_or_else(|| missing("42P01", "relation"))?
            }
            Type::REGNAMESPACE => {
                *(self.catalog)().schemas.get(&name).ok_or_else(|| missing("3F000", "schema"))?
            }
            Type::REGROLE if name == self.session.user() => 10,
            Type::REGROLE => return Err(missing("42704", "role")),
            // Accept any function name, because `pg_proc` lists only a few functions. Clients only compare
            // function names, such as `array_in`.
            _ => return Ok(Value::Reg(oid_for_name(&name), name.into())),
        };
        Ok(self.reg_value(oid, kind))
    }
}
