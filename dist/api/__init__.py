"""Comparison of the public Rust API of two source trees, from rustdoc's JSON. `dist/check_api.py` runs it."""
