//! Defines the tables of `pg_catalog` and `information_schema`.
//!
//! Each table is a list of expressions over the rows of one [`Store`], so constant columns take no memory. A
//! column is declared as `name type` or `name type=expression`. Without an expression, its value is the
//! stored column of that name, or NULL if there is none.

use std::sync::{Arc, LazyLock};

use crate::plan::Expr;
use crate::store::Store;
use crate::{Column, Relation, Result, bind};

/// A system table. Its column expressions read the stored row from [register](crate::plan) 0.
pub(crate) struct Table {
    pub(crate) oid: u32,
    pub(crate) store: Store,
    pub(crate) relation: Arc<Relation>,
    pub(crate) columns: Result<Vec<(String, Expr)>>,
}

pub(crate) fn is_system(schema: &str) -> bool {
    matches!(schema, "pg_catalog" | "information_schema")
}

pub(crate) fn find(schema: &str, name: &str) -> Option<&'static Table> {
    all().iter().find(|table| table.relation.name == name && table.relation.schema == schema)
}

/// Builds a system table from its entry in `DEFINITIONS`.
fn build_table(&(name, oid, store, columns): &(&str, u32, Store, &str)) -> Table {
    let columns = bind::system_table_columns(store.columns(), columns);
    let column = |(name, expr): &(String, Expr)| Column {
        name: name.clone(),
        data_type: expr.data_type,
        modifier: -1,
        not_null: false,
        comment: None,
    };

    let relation = Relation {
        schema: (if name.starts_with("pg_") { "pg_catalog" } else { "information_schema" }).to_owned(),
        name: name.to_owned(),
        columns: columns.iter().flatten().map(column).collect(),
        primary_key: Vec::new(),
        comment: None,
        view: None,
    };
    Table { oid, store, relation: Arc::new(relation), columns }
}

pub(crate) fn all() -> &'static [Table] {
    static ALL: LazyLock<Vec<Table>> = LazyLock::new(|| DEFINITIONS.iter().map(build_table).collect());
    &ALL
}

/// The columns of `pg_stat_user_tables`. Row counts are available only for materialized tables.
const TABLE_STATISTICS: &str =
    "relid oid; schemaname name; relname name; seq_scan int8; seq_tup_read int8; idx_scan int8;
    idx_tup_fetch int8; n_tup_ins int8; n_tup_upd int8; n_tup_del int8; n_live_tup int8=_row_count(relid);
    n_dead_tup int8=0; last_vacuum timestamptz; last_autovacuum timestamptz; last_analyze timestamptz;
    last_autoanalyze timestamptz";

/// Name, OID, backing rows and columns of each system table. OIDs below 10,000 match PostgreSQL's; the only
/// role has OID 10.
#[rustfmt::skip]
const DEFINITIONS: &[(&str, u32, Store, &str)] = &[
    ("pg_namespace", 2615, Store::Schemas, "oid oid; nspname name; nspowner oid=10; nspacl text[]"),
    ("pg_class", 1259, Store::Classes, r#"oid oid; relname name; relnamespace oid; reltype oid=0; reloftype oid=0;
        relowner oid=10; relam oid=CASE relkind WHEN 'r' THEN 2 WHEN 'i' THEN 403 ELSE 0 END; relfilenode oid=0;
        reltablespace oid=0; relpages int4=0; reltuples float4=-1; relallvisible int4=0; reltoastrelid oid=0;
        relhasindex bool; relisshared bool=false; relpersistence "char"=CASE table_schema WHEN 'pg_temp' THEN 't' ELSE 'p' END;
        relkind "char"; relnatts int2;
        relchecks int2; relhasrules bool=false; relhastriggers bool; relhassubclass bool=false;
        relrowsecurity bool=false; relforcerowsecurity bool=false; relispopulated bool=true; relreplident "char"='d';
        relispartition bool=false; relrewrite oid=0; relacl text[]; reloptions text[]; relpartbound text"#),
    ("pg_attribute", 1249, Store::Attributes, r#"attrelid oid; attname name; atttypid oid; attstattarget int4=-1;
        attlen int2=_type_size(atttypid); attnum int2; attndims int4=(_type_element(atttypid) <> 0)::int4;
        atttypmod int4; attstorage "char"=_type_storage(atttypid); attcompression "char"=''; attnotnull bool;
        atthasdef bool=adbin IS NOT NULL; atthasmissing bool=false; attidentity "char"; attgenerated "char"='';
        attisdropped bool=false; attislocal bool=true; attinhcount int4=0; attcollation oid=_type_collation(atttypid);
        attacl text[]; attoptions text[]; attfdwoptions text[]"#),
    ("pg_type", 1247, Store::Types, r#"oid oid; typname name; typnamespace oid=11; typowner oid=10;
        typlen int2=_type_size(oid); typbyval bool=_type_size(oid) BETWEEN 1 AND 8; typtype "char"; typcategory "char";
        typisdefined bool=true; typdelim "char"=','; typrelid oid=0; typelem oid; typarray oid; typinput regproc=prefix || 'in';
        typoutput regproc=prefix || 'out'; typreceive regproc=prefix || 'recv'; typsend regproc=prefix || 'send';
        typmodin regproc=0; typmodout regproc=0; typanalyze regproc=0; typsubscript regproc=0; typispreferred bool=false;
        typalign "char"='i'; typstorage "char"=_type_storage(oid);
        typnotnull bool=false; typbasetype oid=0; typtypmod int4=-1; typndims int4=0;
        typcollation oid=_type_collation(oid); typdefaultbin text; typdefault text; typacl text[]"#),
    ("pg_index", 2610, Store::Keys, "indexrelid oid=oid; indrelid oid; indnatts int2; indnkeyatts int2=indnatts;
        indisunique bool; indnullsnotdistinct bool=false; indisprimary bool; indisexclusion bool=false;
        indimmediate bool=true; indisclustered bool=false; indisvalid bool=true; indcheckxmin bool=false;
        indisready bool=true; indislive bool=true; indisreplident bool=false; indkey int2vector;
        indcollation oidvector=indoption; indclass oidvector=indoption; indoption int2vector; indexprs text; indpred text"),
    ("pg_constraint", 2606, Store::Constraints, r#"oid oid; conname name; connamespace oid; contype "char";
        condeferrable bool=false; condeferred bool=false; convalidated bool=true; conrelid oid; contypid oid=0;
        conindid oid; conparentid oid=0; confrelid oid; confupdtype "char"; confdeltype "char";
        confmatchtype "char"=CASE contype WHEN 'f' THEN 's' ELSE ' ' END;
        conislocal bool=true; coninhcount int4=0; connoinherit bool=true; conkey int2[];
        confkey int2[]; conexclop oid[]; conbin text"#),
    ("pg_attrdef", 2604, Store::Defaults, "oid oid=adrelid; adrelid oid; adnum int2; adbin text"),
    ("pg_sequence", 2224, Store::Sequences, "seqrelid oid; seqtypid oid; seqstart int8; seqincrement int8; seqmax int8;
        seqmin int8; seqcache int8=1; seqcycle bool=false"),
    ("pg_description", 2609, Store::Comments, "objoid oid; classoid oid=1259; objsubid int4; description text"),
    ("pg_am", 2601, Store::Methods, r#"oid oid; amname name; amhandler regproc; amtype "char""#),
    ("pg_collation", 3456, Store::Collations, r#"oid oid; collname name; collnamespace oid=11; collowner oid=10;
        collprovider "char"; collisdeterministic bool=true; collencoding int4=-1; collcollate text; collctype text;
        colliculocale text"#),
    ("pg_database", 1262, Store::One, r#"oid oid=5; datname name=current_database(); datdba oid=10; encoding int4=6;
        datlocprovider "char"='c'; datistemplate bool=false; datallowconn bool=true; datconnlimit int4=-1;
        dattablespace oid=1663; datcollate text='C'; datctype text='C'; daticulocale text; datcollversion text;
        datacl text[]"#),
    ("pg_tablespace", 1213, Store::One,
        "oid oid=1663; spcname name='pg_default'; spcowner oid=10; spcacl text[]; spcoptions text[]"),
    ("pg_roles", 12_000, Store::One, "rolname name=current_user; rolsuper bool=false; rolinherit bool=true;
        rolcreaterole bool=false; rolcreatedb bool=false; rolcanlogin bool=true; rolreplication bool=false;
        rolconnlimit int4=-1; rolpassword text='********'; rolvaliduntil timestamptz; rolbypassrls bool=false;
        rolconfig text[]; oid oid=10"),
    ("pg_user", 12_001, Store::One, "usename name=current_user; usesysid oid=10; usecreatedb bool=false;
        usesuper bool=false; userepl bool=false; usebypassrls bool=false; passwd text='********'; valuntil timestamptz;
        useconfig text[]"),
    ("pg_settings", 12_002, Store::Settings, "name text; setting text; unit text; category text; short_desc text;
        context text='user'; vartype text='string'; source text='default'; boot_val text; reset_val text=setting;
        extra_desc text; min_val text; max_val text; enumvals text[]; pending_restart bool=false"),
    ("pg_tables", 12_003, Store::Tables, "schemaname name=table_schema; tablename name=relname;
        tableowner name=current_user; tablespace name; hasindexes bool=relhasindex; hasrules bool=false;
        hastriggers bool=false; rowsecurity bool=false"),
    ("pg_views", 12_004, Store::Views, "schemaname name=table_schema; viewname name=relname;
        viewowner name=current_user; definition text=pg_get_viewdef(oid)"),
    ("pg_indexes", 12_005, Store::Keys, "schemaname name=table_schema; tablename name=table_name;
        indexname name=conname; tablespace name; indexdef text=pg_get_indexdef(oid)"),
    ("pg_get_keywords", 12_006, Store::Keywords, "word text"),
    ("pg_matviews", 12_007, Store::Materialized, "schemaname name; matviewname name=relname;
        matviewowner name=current_user; tablespace name; hasindexes bool; ispopulated bool=_row_count(relid) IS NOT NULL;
        definition text"),
    ("pg_stat_user_tables", 12_008, Store::Materialized, TABLE_STATISTICS),
    ("pg_stat_all_tables", 12_010, Store::Materialized, TABLE_STATISTICS),
    ("pg_stat_activity", 12_011, Store::Activity, "datid oid=5; datname name; pid int4; leader_pid int4; usesysid oid=10;
        usename name; application_name text; client_addr text; client_hostname text; client_port int4;
        backend_start timestamptz; xact_start timestamptz; query_start timestamptz; state_change timestamptz;
        wait_event_type text; wait_event text; state text; backend_xid oid; backend_xmin oid; query_id int8; query text;
        backend_type text='client backend'"),
    ("pg_proc", 1255, Store::Functions, r#"oid oid; proname name; pronamespace oid=11; proowner oid=10; prolang oid=12;
        procost float4=1; prorows float4=0; provariadic oid=0; prosupport regproc=0; prokind "char"='f';
        prosecdef bool=false; proleakproof bool=false; proisstrict bool=true; proretset bool=false;
        provolatile "char"='i'; proparallel "char"='s'; pronargs int2=1; pronargdefaults int2=0; prorettype oid;
        proargtypes oidvector; proallargtypes oid[]; proargmodes "char"[]; proargnames text[]; proargdefaults text;
        protrftypes oid[]; prosrc text=proname; probin text; prosqlbody text; proconfig text[]; proacl text[]"#),
    ("pg_language", 2612, Store::One, "oid oid=12; lanname name='internal'; lanowner oid=10; lanispl bool=false;
        lanpltrusted bool=false; lanplcallfoid oid=0; laninline oid=0; lanvalidator oid=0; lanacl text[]"),
    ("pg_conversion", 2607, Store::One, "oid oid=4402; conname name='utf8_to_utf8'; connamespace oid=11; conowner oid=10;
        conforencoding int4=6; contoencoding int4=6; conproc regproc=0; condefault bool=true"),

    ("schemata", 13_001, Store::Schemas, "catalog_name name=current_database(); schema_name name=nspname;
        schema_owner name=current_user; default_character_set_name name; sql_path varchar"),
    ("tables", 13_002, Store::Relations, "table_catalog name=current_database(); table_schema name;
        table_name name=relname;
        table_type varchar=CASE WHEN relkind = 'v' OR table_schema = 'information_schema' THEN 'VIEW' ELSE 'BASE TABLE' END;
        self_referencing_column_name name; reference_generation varchar; user_defined_type_catalog name;
        user_defined_type_schema name; user_defined_type_name name; is_insertable_into varchar; is_typed varchar='NO';
        commit_action varchar"),
    ("views", 13_003, Store::Views, "table_catalog name=current_database(); table_schema name; table_name name=relname;
        view_definition varchar=pg_get_viewdef(oid); check_option varchar='NONE'; is_updatable varchar='NO';
        is_insertable_into varchar='NO'"),
    ("columns", 13_004, Store::Columns, "table_catalog name=current_database(); table_schema name; table_name name;
        column_name name=attname; ordinal_position int4=attnum; column_default varchar=adbin;
        is_nullable varchar=CASE WHEN attnotnull THEN 'NO' ELSE 'YES' END;
        data_type varchar=CASE _type_element(atttypid) WHEN 0 THEN format_type(atttypid, NULL) ELSE 'ARRAY' END;
        character_maximum_length int4=_pg_char_max_length(atttypid, atttypmod); character_octet_length int4;
        numeric_precision int4=_pg_numeric_precision(atttypid, atttypmod);
        numeric_precision_radix int4=CASE WHEN atttypid = 1700 THEN 10 WHEN _pg_numeric_precision(atttypid, 0) > 0 THEN 2 END;
        numeric_scale int4=_pg_numeric_scale(atttypid, atttypmod);
        datetime_precision int4=_pg_datetime_precision(atttypid, atttypmod); interval_type varchar;
        interval_precision int4; character_set_name name; collation_name name; domain_catalog name; domain_schema name;
        domain_name name; udt_catalog name=current_database(); udt_schema name='pg_catalog';
        udt_name name=_type_name(atttypid); dtd_identifier name=attnum::text;
        is_identity varchar=CASE attidentity WHEN '' THEN 'NO' ELSE 'YES' END;
        identity_generation varchar=CASE attidentity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END;
        identity_start varchar; identity_increment varchar; is_generated varchar='NEVER';
        generation_expression varchar; is_updatable varchar='NO'"),
    ("table_constraints", 13_005, Store::Constraints, "constraint_catalog name=current_database();
        constraint_schema name=table_schema; constraint_name name=conname; table_catalog name=current_database();
        table_schema name; table_name name; constraint_type varchar=CASE contype WHEN 'p' THEN 'PRIMARY KEY'
        WHEN 'u' THEN 'UNIQUE' WHEN 'f' THEN 'FOREIGN KEY' ELSE 'CHECK' END; is_deferrable varchar='NO';
        initially_deferred varchar='NO'; enforced varchar=CASE contype WHEN 'p' THEN 'NO' ELSE 'YES' END"),
    ("key_column_usage", 13_006, Store::KeyColumns, "constraint_catalog name=current_database();
        constraint_schema name=table_schema; constraint_name name=relname; table_catalog name=current_database();
        table_schema name; table_name name; column_name name=attname; ordinal_position int4=attnum;
        position_in_unique_constraint int4"),
    ("constraint_column_usage", 13_007, Store::ReferencedColumns, "table_catalog name=current_database(); table_schema name;
        table_name name; column_name name=attname; constraint_catalog name=current_database();
        constraint_schema name=table_schema; constraint_name name=relname"),
    ("character_sets", 13_010, Store::One, "character_set_catalog name; character_set_schema name;
        character_set_name name='UTF8'; character_repertoire name='UCS'; form_of_use name='UTF8';
        default_collate_catalog name=current_database(); default_collate_schema name='pg_catalog';
        default_collate_name name='C'"),
    ("referential_constraints", 13_008, Store::ForeignKeys, "constraint_catalog name=current_database();
        constraint_schema name=table_schema; constraint_name name=conname; unique_constraint_catalog name=current_database();
        unique_constraint_schema name=table_schema; unique_constraint_name name; match_option varchar='NONE';
        update_rule varchar; delete_rule varchar"),
    ("check_constraints", 13_014, Store::Checks, "constraint_catalog name=current_database();
        constraint_schema name=table_schema; constraint_name name=conname; check_clause varchar=conbin"),

    ("routines", 13_009, Store::Empty, "specific_schema name; specific_name name; routine_catalog name;
        routine_schema name; routine_name name; routine_type varchar; data_type varchar; routine_definition varchar"),
    ("parameters", 13_011, Store::Empty, "specific_catalog name; specific_schema name; specific_name name;
        ordinal_position int4; parameter_mode varchar; parameter_name name; data_type varchar; udt_name name"),
    ("sequences", 13_012, Store::Empty, "sequence_catalog name; sequence_schema name; sequence_name name;
        data_type varchar; start_value varchar; increment varchar"),
    ("triggers", 13_013, Store::Empty, "trigger_catalog name; trigger_schema name; trigger_name name;
        event_manipulation varchar; event_object_schema name; event_object_table name; action_statement varchar;
        action_timing varchar"),
    ("pg_replication_slots", 12_012, Store::Empty, "slot_name name; plugin name; slot_type text; datoid oid; database name;
        temporary bool; active bool; active_pid int4; restart_lsn text; confirmed_flush_lsn text; wal_status text"),
    ("pg_locks", 12_013, Store::Empty, "locktype text; database oid; relation oid; page int4; tuple int2; virtualxid text;
        transactionid oid; classid oid; objid oid; objsubid int2; virtualtransaction text; pid int4; mode text;
        granted bool; fastpath bool; waitstart timestamptz"),
    ("pg_stats", 12_014, Store::Empty, "schemaname name; tablename name; attname name; inherited bool; null_frac float4;
        avg_width int4; n_distinct float4; correlation float4"),
    ("pg_stat_gssapi", 12_015, Store::Empty, "pid int4; gss_authenticated bool; principal text; encrypted bool"),
    ("pg_sequences", 12_016, Store::Empty, "schemaname name; sequencename name; sequenceowner name; data_type regtype;
        start_value int8; min_value int8; max_value int8; increment_by int8; cycle bool; cache_size int8; last_value int8"),
    ("pg_aggregate", 2600, Store::Empty, r#"aggfnoid regproc; aggkind "char"; aggtransfn regproc; aggfinalfn regproc"#),
    ("pg_db_role_setting", 2964, Store::Empty, "setdatabase oid; setrole oid; setconfig text[]"),
    ("pg_default_acl", 826, Store::Empty, r#"oid oid; defaclrole oid; defaclnamespace oid; defaclobjtype "char";
        defaclacl text[]"#),
    ("pg_event_trigger", 3466, Store::Empty, r#"oid oid; evtname name; evtevent name; evtowner oid; evtfoid oid;
        evtenabled "char"; evttags text[]"#),
    ("pg_foreign_data_wrapper", 2328, Store::Empty, "oid oid; fdwname name; fdwowner oid; fdwhandler oid; fdwvalidator oid;
        fdwacl text[]; fdwoptions text[]"),
    ("pg_available_extensions", 12_009, Store::Empty, "name name; default_version text; comment text"),
    ("pg_auth_members", 1261, Store::Empty, "roleid oid; member oid; grantor oid; admin_option bool"),
    ("pg_depend", 2608, Store::Dependencies, r#"classid oid=2618; objid oid; objsubid int4=0; refclassid oid=1259;
        refobjid oid; refobjsubid int4=0; deptype "char""#),
    ("pg_enum", 3501, Store::Empty, "oid oid; enumtypid oid; enumsortorder float4; enumlabel name"),
    ("pg_extension", 3079, Store::Empty, "oid oid; extname name; extowner oid; extnamespace oid; extrelocatable bool;
        extversion text"),
    ("pg_foreign_server", 1417, Store::Empty, "oid oid; srvname name; srvowner oid; srvfdw oid; srvoptions text[]"),
    ("pg_foreign_table", 3118, Store::Empty, "ftrelid oid; ftserver oid; ftoptions text[]"),
    ("pg_inherits", 2611, Store::Empty, "inhrelid oid; inhparent oid; inhseqno int4; inhdetachpending bool"),
    ("pg_opclass", 2616, Store::Empty, "oid oid; opcmethod oid; opcname name; opcnamespace oid; opcintype oid;
        opcdefault bool"),
    ("pg_partitioned_table", 3350, Store::Empty, r#"partrelid oid; partstrat "char"; partnatts int2; partattrs int2vector"#),
    ("pg_policy", 3256, Store::Empty, r#"oid oid; polname name; polrelid oid; polcmd "char"; polpermissive bool;
        polroles oid[]; polqual text; polwithcheck text"#),
    ("pg_publication", 6104, Store::Empty, "oid oid; pubname name; pubowner oid; puballtables bool; pubinsert bool;
        pubupdate bool; pubdelete bool; pubtruncate bool; pubviaroot bool"),
    ("pg_publication_namespace", 6237, Store::Empty, "oid oid; pnpubid oid; pnnspid oid"),
    ("pg_publication_rel", 6106, Store::Empty, "oid oid; prpubid oid; prrelid oid; prqual text; prattrs int2vector"),
    ("pg_range", 3541, Store::Empty, "rngtypid oid; rngsubtype oid; rngmultitypid oid; rngcollation oid"),
    ("pg_rewrite", 2618, Store::RewriteRules, r#"oid oid=objid; rulename name='_RETURN'; ev_class oid=objid;
        ev_type "char"='1'; ev_enabled "char"='O'"#),
    ("pg_shdescription", 2396, Store::Empty, "objoid oid; classoid oid; description text"),
    ("pg_statistic_ext", 3381, Store::Empty, r#"oid oid; stxrelid oid; stxname name; stxnamespace oid; stxowner oid;
        stxstattarget int4; stxkeys int2vector; stxkind "char"[]"#),
    ("pg_trigger", 2620, Store::Empty, r#"oid oid; tgrelid oid; tgparentid oid; tgname name; tgfoid oid; tgtype int2;
        tgenabled "char"; tgisinternal bool; tgconstraint oid"#),
];
