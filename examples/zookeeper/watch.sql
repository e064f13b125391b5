-- Prints the value of the znode /flink-demo, and each change, until it is cancelled.
CREATE TABLE demo (v STRING) WITH (
  'connector' = 'zookeeper',
  'zookeeper.quorum' = '127.0.0.1:2181',
  'path' = '/flink-demo',
  'format' = 'raw'
);
SELECT v FROM demo;
