//! PostgreSQL's rules for case-folding, quoting and generating identifiers.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use sqlparser::ast::{Ident, ObjectName};

use crate::{Result, error};

/// Keywords that must be quoted to be used as an identifier in at least one context.
pub(crate) static KEYWORDS: LazyLock<BTreeSet<&str>> = LazyLock::new(|| KEYWORD_LIST.split(' ').collect());

const KEYWORD_LIST: &str = "\
    all analyse analyze and any array as asc asymmetric authorization between bigint binary bit boolean \
    both case cast char character check coalesce collate collation column concurrently constraint create \
    cross current_catalog current_date current_role current_schema current_time current_timestamp \
    current_user dec decimal default deferrable desc distinct do else end except exists extract false fetch \
    float for foreign freeze from full grant greatest group grouping having ilike in initially inner inout \
    int integer intersect interval into is isnull join lateral leading least left like limit localtime \
    localtimestamp national natural nchar none normalize not notnull null nullif numeric offset on only or \
    order out outer overlaps overlay placing position precision primary real references returning right row \
    select session_user setof similar smallint some substring symmetric table tablesample then time \
    timestamp to trailing treat trim true union unique user using values varchar variadic verbose when \
    where window with xmlattributes xmlconcat xmlelement xmlexists xmlforest xmlnamespaces xmlparse xmlpi \
    xmlroot xmlserialize xmltable";

pub(crate) fn fold_identifier(ident: &Ident) -> String {
    if ident.quote_style.is_some() { ident.value.clone() } else { ident.value.to_ascii_lowercase() }
}

/// Splits a qualified name into its optional schema and its last part.
pub(crate) fn split_schema_and_name(name: &ObjectName) -> (Option<String>, String) {
    let mut parts = name.0.iter().rev().map(|part| part.as_ident().map(fold_identifier).unwrap_or_default());
    let last = parts.next().unwrap_or_default();
    (parts.next(), last)
}

/// Quotes an identifier if PostgreSQL would.
pub fn quote(name: &str) -> String {
    let is_plain = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
        && !KEYWORDS.contains(name);
    if is_plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

/// The parts of a qualified name that is given as a string.
pub(crate) fn parse_qualified_name(text: &str) -> Result<Vec<String>> {
    let invalid = || error("22023", format!("string is not a valid identifier: \"{text}\""));
    let mut chars = text.chars().peekable();
    let mut parts = Vec::new();
    loop {
        let mut part = String::new();
        while chars.next_if(char::is_ascii_whitespace).is_some() {}
        if chars.next_if_eq(&'"').is_some() {
            loop {
                match chars.next().ok_or_else(invalid)? {
                    '"' if chars.next_if_eq(&'"').is_none() => break,
                    c => part.push(c),
                }
            }
        } else {
            while let Some(c) =
                chars.next_if(|c| c.is_ascii_alphanumeric() || "_$".contains(*c) || !c.is_ascii())
            {
                part.push(c.to_ascii_lowercase());
            }
        }
        if part.is_empty() {
            return Err(invalid());
        }
        parts.push(part);
        match chars.find(|c| !c.is_ascii_whitespace()) {
            None => return Ok(parts),
            Some('.') => {}
            Some(_) => return Err(invalid()),
        }
    }
}
