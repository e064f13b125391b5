-- Large orders go to a table for review. config/review.yaml has the threshold, which changes without a restart.

CREATE TABLE large_orders (id INT, amount DECIMAL(10, 2), PRIMARY KEY (id) NOT ENFORCED)
USING CONNECTION shop WITH ('connector' = 'jdbc', 'table-name' = 'review.large_orders');

SET 'pipeline.name' = 'review';

INSERT INTO large_orders
SELECT id, amount FROM shop.public.orders
WHERE amount >= CAST(CONFIG('review', 'threshold') AS DECIMAL(10, 2));
