"""The matrix of database types, declared types and paths: `types` lists the values, `databases` stores them, `oracle` compares them."""
