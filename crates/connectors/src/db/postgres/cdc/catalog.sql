-- The JSON of a `catalog_query::Response`, and the transaction snapshot that it was read in. Locks no user table.
WITH RECURSIVE publication AS (
  SELECT p.*, p.xmin::text AS version, to_jsonb(p)::text AS definition
  FROM pg_publication p WHERE pubname = (SELECT publication FROM parameters)
), patterns AS MATERIALIZED (
  SELECT p.* FROM parameters, json_to_recordset(patterns) AS p (member int, schemas text, tables text, exact name)
), candidates AS MATERIALIZED (
  -- Most members name one table, which needs no comparison with all others.
  SELECT p.member, p.schemas, c.oid FROM patterns p,
  LATERAL (SELECT oid FROM pg_class WHERE relname = ANY (ARRAY[p.tables::name, p.exact]) OFFSET 0) AS c
  UNION
  SELECT p.member, p.schemas, c.oid FROM patterns p,
  LATERAL (SELECT oid FROM pg_class WHERE relkind IN ('r', 'p') AND relname ~ ('^(?:' || p.tables || ')$') OFFSET 0) AS c
  WHERE p.exact IS NULL
), named AS (
  SELECT p.member, c.oid FROM candidates p JOIN pg_class c ON c.oid = p.oid JOIN pg_namespace n ON n.oid = c.relnamespace
  WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'information_schema')
  AND (n.nspname = p.schemas::name OR n.nspname ~ ('^(?:' || p.schemas || ')$'))
), matched (oid) AS (
  SELECT oid FROM named
  UNION
  SELECT c.oid FROM matched m JOIN pg_inherits i ON i.inhparent = m.oid
  JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition
), ancestors (oid, ancestor, depth, attachments) AS (
  SELECT oid, oid, 0, '' FROM (SELECT oid FROM matched UNION SELECT unnest(captured) FROM parameters) AS tables
  UNION ALL
  SELECT a.oid, i.inhparent, a.depth + 1, a.attachments || '/' || i.xmin::text
  FROM ancestors a JOIN pg_class c ON c.oid = a.ancestor AND c.relispartition
  JOIN pg_inherits i ON i.inhrelid = c.oid
), entries AS (
  SELECT a.oid, json_agg(json_build_object(
    'id', e.id::text || a.attachments, 'table', a.ancestor::int8, 'is_explicit', e.is_explicit,
    'has_row_filter', e.has_row_filter
  ) ORDER BY a.depth, e.id) AS list
  FROM ancestors a JOIN pg_class c ON c.oid = a.ancestor, publication p, LATERAL (
    SELECT r.oid, true, to_jsonb(r) ->> 'prqual' IS NOT NULL
    FROM pg_publication_rel r WHERE r.prpubid = p.oid AND r.prrelid = c.oid
    UNION ALL
    SELECT s.oid, false, false FROM published_schemas s WHERE s.pnpubid = p.oid AND s.pnnspid = c.relnamespace
    UNION ALL
    SELECT p.oid, false, false WHERE p.puballtables
  ) AS e (id, is_explicit, has_row_filter)
  GROUP BY a.oid
), nested_types (root, oid) AS (
  -- The user-defined types of the columns, with those of their elements, base types, bounds and attributes.
  SELECT atttypid, atttypid FROM pg_attribute
  WHERE attrelid = ANY (ARRAY(SELECT oid FROM ancestors WHERE depth = 0)) AND atttypid >= 16384
  UNION
  SELECT n.root, nested.oid FROM nested_types n, LATERAL (
    SELECT refobjid FROM pg_depend
    WHERE classid = 'pg_type'::regclass AND objid = n.oid AND refclassid = 'pg_type'::regclass
    UNION ALL
    SELECT a.atttypid FROM pg_type t JOIN pg_attribute a ON a.attrelid = t.typrelid WHERE t.oid = n.oid
  ) AS nested (oid)
  WHERE nested.oid >= 16384
), type_contents AS (
  SELECT n.root, array_agg(l.oid || ' ' || l.enumlabel) FILTER (WHERE l.oid IS NOT NULL) AS labels,
    array_agg(l.oid || ' ' || l.xmin) FILTER (WHERE l.oid IS NOT NULL) AS label_versions,
    -- A dropped attribute remains, with the type 0.
    array_agg(t.oid || ' ' || ARRAY(
      SELECT atttypid || '(' || atttypmod || ')' FROM pg_attribute
      WHERE attrelid = t.typrelid AND attnum > 0 ORDER BY attnum)::text) FILTER (WHERE t.typtype = 'c') AS composites
  FROM nested_types n JOIN pg_type t ON t.oid = n.oid LEFT JOIN pg_enum l ON l.enumtypid = t.oid
  GROUP BY n.root
), types AS MATERIALIZED (
  SELECT jsonb_object_agg(root, jsonb_strip_nulls(to_jsonb(type_contents))) AS contents FROM type_contents
), tables AS (
  SELECT c.oid, json_build_object(
    'oid', c.oid::int8, 'schema', n.nspname, 'name', c.relname, 'file', c.relfilenode::int8,
    'is_partitioned', c.relkind = 'p',
    'is_logged', c.relkind = 'p' OR (c.relkind = 'r' AND c.relpersistence = 'p'),
    'parent', (SELECT inhparent::int8 FROM pg_inherits WHERE inhrelid = c.oid AND c.relispartition),
    -- ATTACH PARTITION updates every user column, and no system column.
    'was_attached', c.relispartition AND NOT EXISTS (
      SELECT FROM pg_attribute a, pg_attribute s
      WHERE a.attrelid = c.oid AND a.attnum > 0 AND s.attrelid = c.oid AND s.attnum = -1
      AND a.xmin = s.xmin AND a.cmin = s.cmin),
    'has_full_identity', c.relreplident = 'f', 'has_row_security', row_security_active(c.oid),
    'unique_keys', ARRAY(
      SELECT to_json(k.columns)
      FROM pg_index i, LATERAL (SELECT (i.indkey::int2[])[0:i.indnkeyatts - 1]) AS k (columns)
      WHERE i.indrelid = c.oid AND i.indisunique AND i.indimmediate AND i.indisvalid AND i.indpred IS NULL
      AND k.columns <@ ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = c.oid AND attnotnull)
      AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = c.oid AND contype = 'n' AND NOT convalidated AND conkey && k.columns)
      AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary)
      ORDER BY k.columns),
    'keys', ARRAY(
      SELECT json_build_object(
        'is_primary', i.indisprimary, 'is_deferrable', NOT i.indimmediate,
        'is_identity', CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident ELSE false END,
        'columns', (i.indkey::int2[])[0:i.indnkeyatts - 1])
      FROM pg_index i WHERE i.indrelid = c.oid AND (i.indisprimary OR i.indisreplident OR NOT i.indimmediate)
      ORDER BY i.indexrelid),
    'columns', ARRAY(
      SELECT json_build_object(
        'name', a.attname, 'number', a.attnum, 'type_oid', a.atttypid::int8, 'version', a.xmin::text::int8,
        'type_modifier', a.atttypmod, 'is_generated', a.attgenerated <> '', 'has_missing_value', a.atthasmissing,
        'has_default', a.atthasdef OR a.attnotnull OR t.typdefault IS NOT NULL,
        'collation', a.attcollation::int8,
        'output', (
          SELECT CASE WHEN prosrc IN ('varcharout', 'bpcharout') THEN 'textout' ELSE prosrc END
          FROM pg_proc WHERE oid = t.typoutput),
        -- No operator accepts a domain of an enum, and those of an extension may be outside the search path.
        'lacks_operators', t.oid >= 16384 AND ((t.typtype = 'd' AND t.typcategory = 'E') OR EXISTS (
          SELECT FROM pg_index i, unnest(i.indkey::int2[], i.indclass::oid[]) AS k (number, class)
          WHERE i.indrelid = c.oid AND i.indisunique AND k.number = a.attnum AND NOT pg_opclass_is_visible(k.class))),
        'labels', coalesce(types.contents #> ARRAY[t.oid::text, 'labels'], '[]'),
        'label_versions', coalesce(types.contents #> ARRAY[t.oid::text, 'label_versions'], '[]'),
        'composites', coalesce(types.contents #> ARRAY[t.oid::text, 'composites'], '[]'))
      FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid
      WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum),
    'entries', coalesce(e.list, '[]'),
    'unpublished_writes', CASE
      WHEN e.list IS NULL THEN least(pg_stat_get_tuples_inserted(c.oid), 1)
      ELSE (
        SELECT CASE WHEN pubinsert THEN 0 ELSE pg_stat_get_tuples_inserted(c.oid) END
          + CASE WHEN pubupdate THEN 0 ELSE pg_stat_get_tuples_updated(c.oid) END
          + CASE WHEN pubdelete THEN 0 ELSE pg_stat_get_tuples_deleted(c.oid) END
        FROM publication)
      END
  ) AS definition
  FROM ancestors own JOIN pg_class c ON c.oid = own.oid JOIN pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN entries e ON e.oid = c.oid CROSS JOIN types
  WHERE own.depth = 0
)
SELECT json_build_object('named', (
  SELECT coalesce(json_object_agg(member, oids), '{}')
  FROM (SELECT member, array_agg(oid::int8) AS oids FROM named GROUP BY member) AS members
), 'children', (
  SELECT coalesce(json_object_agg(inhparent::int8, oids), '{}') FROM (
    SELECT inhparent, array_agg(inhrelid::int8) AS oids FROM pg_inherits
    WHERE inhparent IN (SELECT oid FROM ancestors) GROUP BY inhparent) AS parents
), 'catalog', json_build_object(
  'tables', ARRAY(SELECT definition FROM tables ORDER BY oid),
  'publication', (
    SELECT json_build_object(
      'oid', oid::int8, 'version', version::int8, 'definition', definition, 'is_via_root', pubviaroot,
      'omitted', array_remove(ARRAY[
        CASE WHEN NOT pubinsert THEN 'INSERT' END, CASE WHEN NOT pubupdate THEN 'UPDATE' END,
        CASE WHEN NOT pubdelete THEN 'DELETE' END, CASE WHEN NOT pubtruncate THEN 'TRUNCATE' END], NULL))
    FROM publication)
)), txid_current_snapshot()
