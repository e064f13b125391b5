-- Three chained tables: sales, then totals by customer, then totals by country.

CREATE MATERIALIZED TABLE sales AS
SELECT o.id, o.customer, c.country, o.amount
FROM shop.public.orders o JOIN shop.public.customers c ON o.customer = c.id
WHERE o.status = 'paid';

CREATE MATERIALIZED TABLE customer_totals AS
SELECT customer, country, SUM(amount) AS total
FROM sales
GROUP BY customer, country;

CREATE MATERIALIZED TABLE revenue AS
SELECT country, COUNT(*) AS customers, SUM(total) AS total
FROM customer_totals
GROUP BY country;
