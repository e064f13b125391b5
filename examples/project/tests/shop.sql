-- A test cannot ask the database for these columns.
CREATE TABLE shop.public.customers (id INT, country STRING, PRIMARY KEY (id) NOT ENFORCED);
CREATE TABLE shop.public.orders (id INT, customer INT, amount DECIMAL(10, 2), status STRING, PRIMARY KEY (id) NOT ENFORCED);
