//! Parses the attributes of the derive macros.

use syn::{Attribute, Error, LitInt, LitStr, Path, Result};

/// Returns the path in the type's `#[name(crate = "…")]` attribute, or `default`.
pub(crate) fn crate_path(attributes: &[Attribute], name: &str, default: &str) -> Result<Path> {
    let mut path: Option<Path> = None;
    for attribute in attributes.iter().filter(|a| a.path().is_ident(name)) {
        attribute.parse_nested_meta(|meta| {
            if !meta.path.is_ident("crate") {
                return Err(meta.error(format!("`#[{name}]` on a type accepts only `crate = \"path\"`")));
            }
            path = Some(meta.value()?.parse::<LitStr>()?.parse()?);
            Ok(())
        })?;
    }
    match path {
        Some(path) => Ok(path),
        None => syn::parse_str(default),
    }
}

/// The `#[record(…)]` attributes of a field.
#[derive(Default)]
pub(crate) struct FieldAttributes {
    pub(crate) rename: Option<LitStr>,
    pub(crate) rowtime: bool,
    pub(crate) key: bool,
    pub(crate) precision: Option<u8>,
}

impl FieldAttributes {
    pub(crate) fn new(attributes: &[Attribute]) -> Result<Self> {
        let mut parsed = Self::default();
        for attribute in attributes.iter().filter(|a| a.path().is_ident("record")) {
            attribute.parse_nested_meta(|meta| {
                if meta.path.is_ident("rename") {
                    let name: LitStr = meta.value()?.parse()?;
                    if name.value().is_empty() {
                        return Err(Error::new(name.span(), "a column name must not be empty"));
                    }
                    parsed.rename = Some(name);
                } else if meta.path.is_ident("rowtime") {
                    parsed.rowtime = true;
                } else if meta.path.is_ident("key") {
                    parsed.key = true;
                } else if meta.path.is_ident("precision") {
                    let literal: LitInt = meta.value()?.parse()?;
                    let precision = literal.base10_parse::<u8>().ok().filter(|p| *p <= 9);
                    let out_of_range = || Error::new(literal.span(), "timestamp precision must be between 0 and 9");
                    parsed.precision = Some(precision.ok_or_else(out_of_range)?);
                } else {
                    return Err(
                        meta.error("unknown attribute: a field accepts `rename = \"…\"`, `rowtime`, `key` and `precision = …`")
                    );
                }
                Ok(())
            })?;
        }
        Ok(parsed)
    }
}
