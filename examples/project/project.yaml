name: shop

variables:
  host: localhost
  port: "5432"
  password_file: /run/secrets/shop
  warehouse: lake
