# Mirrors the shop's tables into Iceberg.
source:
  connection: shop
  tables: public.\.*
sink:
  type: iceberg
  catalog.properties.type: hadoop
  catalog.properties.warehouse: ${var:warehouse}
