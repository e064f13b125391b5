-- The folder is followed: a file that is put there counts within a second or two.
CREATE TABLE IF NOT EXISTS departures (
  sched_dep TIMESTAMP(3), actual_dep TIMESTAMP(3), carrier STRING, flight INT, tailnum STRING,
  origin STRING, dest STRING, dep_delay_min INT, arr_delay_min INT, air_time_min INT, distance_mi INT
) WITH (
  'connector' = 'filesystem', 'path' = 'examples/flights/data/flights', 'format' = 'csv', 'csv.null-literal' = '',
  'source.monitor-interval' = '1 s'
);

CREATE MATERIALIZED TABLE delays (PRIMARY KEY (airport, hour_start) NOT ENFORCED) AS
SELECT origin AS airport, FLOOR(sched_dep TO HOUR) AS hour_start, COUNT(*) AS flights, AVG(CAST(dep_delay_min AS DOUBLE)) AS mean_delay
FROM departures
GROUP BY origin, FLOOR(sched_dep TO HOUR);
