-- Flags the payments above a threshold, which is read from the configuration document `rules`.
CREATE TABLE payments (id BIGINT, amount INT) WITH (
  'connector' = 'datagen', 'rows-per-second' = '100',
  'fields.id.kind' = 'sequence', 'fields.id.start' = '1', 'fields.id.end' = '1000000',
  'fields.amount.min' = '1', 'fields.amount.max' = '1000'
);
CREATE TABLE checked (id BIGINT, amount INT, threshold INT, flagged BOOLEAN)
  WITH ('connector' = 'filesystem', 'path' = 'checked', 'format' = 'csv');

INSERT INTO checked
SELECT id, amount, threshold, amount > threshold
FROM (SELECT *, CAST(CONFIG('rules', 'threshold') AS INT) AS threshold FROM payments);
