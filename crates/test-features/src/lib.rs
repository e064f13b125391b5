//! An empty dev-dependency of every crate. Its manifest enables the features that the whole workspace uses,
//! so that `cargo test -p CRATE` reuses the libraries of a full build. See `dist/unify_features.py`.
