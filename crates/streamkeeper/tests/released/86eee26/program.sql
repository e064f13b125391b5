-- Statements, clauses and options that docs/sql/sql.md lists: each is accepted. What would read a table is only explained.

SET 'pipeline.name' = 'everything';
SET;
RESET 'pipeline.name';
RESET;
SHOW CATALOGS;
SHOW DATABASES;
SHOW CURRENT CATALOG;
SHOW CURRENT DATABASE;
SHOW FUNCTIONS;
SHOW USER FUNCTIONS;
SHOW MODULES;
SHOW JARS;
SHOW JOBS;
CREATE DATABASE shop;
CREATE DATABASE IF NOT EXISTS shop WITH ('a' = 'b');
ALTER DATABASE shop SET ('a' = 'c');
USE shop;
USE CATALOG default_catalog;
USE default_catalog.default_database;

-- Tables, and all options of connectors and formats.
CREATE TABLE trips (
  id BIGINT, ts TIMESTAMP(3), driver INT, zone STRING, km DECIMAL(8, 2), tags ARRAY<STRING>, meta MAP<STRING, INT>,
  place ROW<city STRING, pos ROW<x DOUBLE, y DOUBLE>>, day DATE, t TIME(0), fee DOUBLE, raw BYTES, ok BOOLEAN,
  late AS km * 2, p AS PROCTIME(),
  PRIMARY KEY (id) NOT ENFORCED, WATERMARK FOR ts AS ts - INTERVAL '5' SECOND
) COMMENT 'trips' WITH (
  'connector' = 'filesystem', 'path' = 'in/trips', 'format' = 'json', 'source.max-rows-per-second' = '1000',
  'source.report-statistics' = 'ALL', 'json.fail-on-missing-field' = 'false', 'json.ignore-parse-errors' = 'true',
  'json.timestamp-format.standard' = 'ISO-8601', 'json.map-null-key.mode' = 'LITERAL', 'json.map-null-key.literal' = 'none',
  'json.encode.decimal-as-plain-number' = 'true', 'json.encode.ignore-null-fields' = 'true');
CREATE TABLE fares (id BIGINT, ts TIMESTAMP_LTZ(3), method STRING, amount DOUBLE, p AS PROCTIME(), WATERMARK FOR ts AS ts - INTERVAL '5' MINUTE) WITH (
  'connector' = 'filesystem', 'path' = 'file:///in/fares', 'format' = 'csv', 'csv.field-delimiter' = ';',
  'csv.quote-character' = '''', 'csv.escape-character' = '\', 'csv.null-literal' = 'n/a', 'csv.array-element-delimiter' = '|',
  'csv.allow-comments' = 'true', 'csv.ignore-parse-errors' = 'true', 'csv.write-bigdecimal-in-scientific-notation' = 'false');
CREATE TABLE bare WITH ('csv.disable-quote-character' = 'true') LIKE fares (EXCLUDING ALL INCLUDING OPTIONS INCLUDING GENERATED);
DROP TABLE bare;
CREATE TABLE rates (
  method STRING, ts TIMESTAMP_LTZ(3), factor DOUBLE, PRIMARY KEY (method) NOT ENFORCED, WATERMARK FOR ts AS ts
) WITH ('connector' = 'filesystem', 'path' = 'in/rates', 'format' = 'csv');
CREATE TEMPORARY TABLE words (line STRING) WITH ('connector' = 'filesystem', 'path' = 'in/*.txt', 'format' = 'raw', 'raw.charset' = 'UTF-8');
CREATE TABLE numbers (n INT, i BIGINT, s STRING, at TIMESTAMP(3)) WITH (
  'connector' = 'datagen', 'rows-per-second' = '10', 'number-of-rows' = '5', 'seed' = '1', 'open-loop' = 'false',
  'scan.parallelism' = '1', 'fields.n.min' = '1', 'fields.n.max' = '9', 'fields.n.null-rate' = '0.1', 'fields.i.kind' = 'sequence',
  'fields.i.start' = '1', 'fields.i.end' = '5', 'fields.s.kind' = 'random', 'fields.s.length' = '3', 'fields.s.var-len' = 'true',
  'fields.at.max-past' = '1 s');
CREATE TABLE printed (a STRING, b STRING) WITH ('connector' = 'print', 'print-identifier' = 'x', 'standard-error' = 'true');
CREATE TABLE hole (a STRING, b STRING) WITH ('connector' = 'blackhole');
CREATE TABLE files (a STRING, b STRING) WITH (
  'connector' = 'filesystem', 'path' = 'out', 'format' = 'csv', 'sink.rolling-policy.file-size' = '1 MB',
  'sink.rolling-policy.rollover-interval' = '1 min', 'sink.rolling-policy.check-interval' = '1 min',
  'sink.rolling-policy.inactivity-interval' = '1 min', 'sink.parallelism' = '1');
CREATE TABLE znodes (
  name STRING, r DOUBLE, path STRING METADATA VIRTUAL, since TIMESTAMP_LTZ(3) METADATA FROM 'mtime' VIRTUAL, PRIMARY KEY (name) NOT ENFORCED
) WITH (
  'connector' = 'zookeeper', 'zookeeper.quorum' = '127.0.0.1:2181', 'path' = '/rates', 'mode' = 'children', 'format' = 'json',
  'zookeeper.session-timeout' = '10 s', 'zookeeper.connection-timeout' = '15 s', 'zookeeper.digest' = 'me:secret',
  'scan.max-znodes' = '100', 'scan.max-bytes' = '1 mb', 'sink.max-document-size' = '1 kb', 'sink.on-conflict' = 'fail',
  'sink.fence-path' = '/fences', 'sink.parallelism' = '1');
CREATE TABLE znode (v STRING) WITH ('connector' = 'zookeeper', 'zookeeper.quorum' = '127.0.0.1:2181', 'path' = '/a', 'mode' = 'node', 'format' = 'raw');
CREATE TABLE tree (path STRING METADATA VIRTUAL, v STRING) WITH ('connector' = 'zookeeper', 'zookeeper.quorum' = '127.0.0.1:2181', 'path' = '/a', 'mode' = 'tree', 'format' = 'raw');
CREATE VIEW far (id, km) AS SELECT id, km FROM trips WHERE km > 10;
CREATE TEMPORARY VIEW IF NOT EXISTS near AS SELECT * FROM trips WHERE km <= 10;
CREATE TABLE IF NOT EXISTS scratch (a INT, b INT) WITH ('connector' = 'print');
ALTER TABLE scratch ADD (c INT, d STRING);
ALTER TABLE scratch MODIFY (c BIGINT);
ALTER TABLE scratch RENAME c TO e;
ALTER TABLE scratch DROP (d);
ALTER TABLE scratch SET ('print-identifier' = 'y');
ALTER TABLE scratch RESET ('print-identifier');
ALTER TABLE scratch RENAME TO scratched;
ALTER VIEW far RENAME TO farther;
ALTER VIEW farther AS SELECT id, km FROM trips WHERE km > 20;
SHOW TABLES;
SHOW TABLES LIKE 'tr%';
SHOW VIEWS;
SHOW COLUMNS FROM trips;
SHOW CREATE TABLE trips;
SHOW CREATE VIEW farther;
DESCRIBE trips;
DESC trips;
EXPLAIN SELECT * FROM trips;

-- Queries.
SELECT 1 + 1 AS two, 'x' || 'y';
SELECT * FROM (VALUES (1, 'a'), (2, 'b')) AS t(a, b) WHERE a > 1;
EXPLAIN WITH w AS (SELECT DISTINCT zone FROM trips) SELECT * FROM w;
EXPLAIN SELECT id, place.city, place.pos.x, tags[1], meta['a'] FROM trips /*+ OPTIONS('path' = 'other') */;
EXPLAIN SELECT zone, COUNT(*), COUNT(DISTINCT driver), SUM(km), AVG(km), MIN(id), MAX(id), FIRST_VALUE(id), LAST_VALUE(id), LISTAGG(zone), LISTAGG(zone, ';'),
  COLLECT(driver), STDDEV(fee), STDDEV_SAMP(fee), STDDEV_POP(fee), VARIANCE(fee), VAR_SAMP(fee), VAR_POP(fee), SUM(km) FILTER (WHERE ok)
  FROM trips GROUP BY zone HAVING COUNT(*) > 1;
EXPLAIN SELECT id FROM trips UNION ALL SELECT id FROM fares;
EXPLAIN SELECT id, tag FROM trips CROSS JOIN UNNEST(tags) AS x(tag);
EXPLAIN SELECT id, tag, n FROM trips LEFT JOIN UNNEST(tags) WITH ORDINALITY AS x(tag, n) ON TRUE;
EXPLAIN SELECT id, k, v FROM trips CROSS JOIN UNNEST(meta) AS x(k, v);
EXPLAIN SELECT window_start, window_end, window_time, zone, COUNT(*) FROM TABLE(TUMBLE(TABLE trips, DESCRIPTOR(ts), INTERVAL '1' HOUR, INTERVAL '5' MINUTE))
  GROUP BY window_start, window_end, window_time, zone;
EXPLAIN SELECT window_start, COUNT(*) FROM TABLE(HOP(TABLE trips, DESCRIPTOR(ts), INTERVAL '30' MINUTE, INTERVAL '1' HOUR)) GROUP BY window_start, window_end;
EXPLAIN SELECT window_start, COUNT(*) FROM TABLE(CUMULATE(TABLE trips, DESCRIPTOR(ts), INTERVAL '1' HOUR, INTERVAL '2' HOUR)) GROUP BY window_start, window_end;
EXPLAIN SELECT window_start, zone, COUNT(*) FROM TABLE(SESSION(TABLE trips PARTITION BY zone, DESCRIPTOR(ts), INTERVAL '3' MINUTE)) GROUP BY window_start, window_end, zone;
EXPLAIN SELECT window_start, COUNT(*) FROM TABLE(TUMBLE(DATA => TABLE trips, TIMECOL => DESCRIPTOR(ts), SIZE => INTERVAL '1' HOUR)) GROUP BY window_start, window_end;
EXPLAIN SELECT * FROM (
  SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY km DESC) AS rn
  FROM TABLE(TUMBLE(TABLE trips, DESCRIPTOR(ts), INTERVAL '1' HOUR))) WHERE rn <= 3;
EXPLAIN SELECT l.id, r.driver FROM
  (SELECT * FROM TABLE(TUMBLE(TABLE trips, DESCRIPTOR(ts), INTERVAL '1' HOUR))) l
  FULL JOIN (SELECT * FROM TABLE(TUMBLE(TABLE trips, DESCRIPTOR(ts), INTERVAL '1' HOUR))) r
  ON l.id = r.id AND l.window_start = r.window_start AND l.window_end = r.window_end;
EXPLAIN SELECT a.id, b.driver FROM trips a LEFT JOIN trips b ON a.id = b.id AND a.ts BETWEEN b.ts - INTERVAL '1' HOUR AND b.ts;
EXPLAIN SELECT a.id, b.amount FROM (SELECT id FROM trips) a RIGHT JOIN (SELECT id, amount FROM fares) b ON a.id = b.id AND b.amount > 1;
EXPLAIN SELECT a.id, b.id FROM (SELECT id FROM trips) a CROSS JOIN (SELECT id FROM fares) b;
EXPLAIN SELECT f.id, r.factor FROM fares f LEFT JOIN rates FOR SYSTEM_TIME AS OF f.ts AS r ON f.method = r.method;
EXPLAIN SELECT f.id, z.r FROM fares f JOIN znodes FOR SYSTEM_TIME AS OF f.p AS z ON f.method = z.name;
EXPLAIN SELECT id FROM trips WHERE zone LIKE 'a%' AND zone NOT LIKE '%b' AND km BETWEEN 1 AND 2 AND id IN (1, 2, 3) AND zone IS NOT NULL AND zone IS DISTINCT FROM 'x'
  AND (ok IS TRUE OR ok IS NOT UNKNOWN) AND id NOT IN (4, 5) AND zone SIMILAR TO 'a|b' AND km NOT BETWEEN SYMMETRIC 9 AND 8;
EXPLAIN SELECT CASE WHEN ok THEN 1 ELSE 2 END, CASE zone WHEN 'a' THEN 1 END, CAST(id AS STRING), TRY_CAST(zone AS INT), CONFIG('limits', 'max') FROM trips;
EXPLAIN INSERT INTO printed SELECT zone, CAST(COUNT(*) AS STRING) FROM trips GROUP BY zone;
EXPLAIN INSERT INTO printed (b) SELECT zone FROM trips;
EXECUTE INSERT INTO hole VALUES ('a', 'b');
EXPLAIN INSERT INTO znodes (name, r) SELECT zone, MAX(fee) FROM trips GROUP BY zone;
EXECUTE STATEMENT SET BEGIN
  INSERT INTO files SELECT 'a', 'x';
  INSERT INTO hole SELECT 'a', 'x';
END;
BEGIN STATEMENT SET;
INSERT INTO files SELECT 'a', 'x';
INSERT INTO hole (a) SELECT 'a';
END;
DROP VIEW farther;
DROP TEMPORARY VIEW near;
DROP TABLE scratched;
DROP TABLE IF EXISTS nothing;
DROP DATABASE shop CASCADE;
