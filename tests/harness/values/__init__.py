"""The matrix of database types, declared types and paths: `types` and `keys` list the values, `databases` stores them, `oracle` compares them."""
