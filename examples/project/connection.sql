-- The shop's database. Its tables are shop.public.orders and so on.
-- Each new connection reads the password from the file, so a rotation needs no deployment.
CREATE CONNECTION shop WITH (
  'type' = 'postgres-cdc',
  'hostname' = '${var:host}',
  'port' = '${var:port}',
  'database-name' = 'shop',
  'username' = 'shop',
  'password' = '${file:${var:password_file}}'
);
