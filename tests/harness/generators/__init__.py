"""Generators of test input: queries, rows, statements, files and histories. The random ones draw from a seed."""
