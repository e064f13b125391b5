//! `EXPLAIN (options) query`: renders the engine's plan in PostgreSQL's text, JSON and XML formats, which
//! DBeaver and pgAdmin visualize. Performs no I/O.

use std::fmt::Write as _;

use streamkeeper_pg_catalog::Type;

use crate::column::Column;
use crate::error::{Result, unsupported};
use crate::lexer::Cursor;

const OPTION_NAMES: &[&str] =
    &["analyze", "buffers", "costs", "format", "settings", "summary", "timing", "verbose", "wal"];

/// The heading of the section of the engine's EXPLAIN that is rendered.
pub const PLAN_SECTION_HEADING: &str = "== Optimized Physical Plan ==";

/// The engine indents each level of a plan by this many characters.
const INDENT_WIDTH: usize = 3;

#[derive(Debug, Clone, Copy, Default)]
pub enum Format {
    #[default]
    Text,
    Json,
    Xml,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ExplainOptions {
    pub format: Format,
    pub is_analyze: bool,
}

/// Whether PostgreSQL's option list comes next, rather than a query in parentheses.
pub(crate) fn has_options(mut cursor: Cursor<'_, '_>) -> bool {
    cursor.take(&["("]) && cursor.take_any(OPTION_NAMES).is_some()
}

/// Parses the option list, and the query that follows it in `text`. Options for statistics are ignored.
pub(crate) fn parse<'s>(text: &'s str, mut cursor: Cursor<'_, '_>) -> Result<(ExplainOptions, &'s str)> {
    let mut options = ExplainOptions::default();
    let mut has_more = cursor.take(&["("]);
    while has_more {
        match cursor.take_any(OPTION_NAMES).ok_or_else(|| cursor.unexpected_token_error())? {
            "format" => {
                options.format =
                    match &*cursor.take_name().ok_or_else(|| cursor.unexpected_token_error())?.value() {
                        "text" => Format::Text,
                        "json" => Format::Json,
                        "xml" => Format::Xml,
                        other => return Err(unsupported(format_args!("EXPLAIN in the format {other}"))),
                    }
            }
            "analyze" => options.is_analyze = cursor.take_boolean().unwrap_or(true),
            _ => _ = cursor.take_boolean(),
        }
        has_more = cursor.take(&[","]);
    }
    match (cursor.take(&[")"]), cursor.0.first()) {
        (true, Some(query)) => Ok((options, &text[query.offset..])),
        _ => Err(cursor.unexpected_token_error()),
    }
}

impl ExplainOptions {
    pub(crate) fn column(self) -> Column {
        Column::new("QUERY PLAN", if matches!(self.format, Format::Json) { Type::JSON } else { Type::TEXT })
    }

    /// Renders the lines of the engine's EXPLAIN output as result rows.
    pub fn render<'a>(self, lines: impl Iterator<Item = &'a str>) -> Vec<String> {
        let lines = lines
            .skip_while(|line| *line != PLAN_SECTION_HEADING)
            .skip(1)
            .take_while(|line| !line.is_empty());
        let mut out = String::new();
        let nodes = match self.format {
            Format::Text => return lines.map(str::to_owned).collect(),
            _ => lines.filter_map(PlanNode::parse).collect::<Vec<_>>(),
        };
        // The nodes are in preorder. A node's element is closed when the next node is at the same or a lower
        // depth.
        for (index, node) in nodes.iter().enumerate() {
            let next_depth = nodes.get(index + 1).map(|next| next.depth);
            let close_count = (node.depth + 1).saturating_sub(next_depth.unwrap_or(0));
            // Writing to a string cannot fail.
            let _ = match self.format {
                Format::Xml => {
                    let kind = xml_text(node.kind);
                    let details = xml_text(node.details);
                    let ends = "</Plans></Plan>".repeat(close_count);
                    write!(
                        out,
                        "<Plan><Node-Type>{kind}</Node-Type><Details>{details}</Details><Plans>{ends}"
                    )
                }
                _ => {
                    let kind = json_text(node.kind);
                    let details = json_text(node.details);
                    let ends = "]}".repeat(close_count);
                    let comma = if close_count > 0 && next_depth.is_some() { ", " } else { "" };
                    write!(out, r#"{{"Node Type": "{kind}", "Details": "{details}", "Plans": [{ends}{comma}"#)
                }
            };
        }
        vec![match self.format {
            Format::Xml => {
                format!(
                    r#"<explain xmlns="http://www.postgresql.org/2009/explain"><Query>{out}</Query></explain>"#
                )
            }
            _ => format!(r#"[{{"Plan": {out}}}]"#),
        }]
    }
}

/// One line of a plan, such as `+- Calc(select=[a])`.
struct PlanNode<'a> {
    depth: usize,
    kind: &'a str,
    details: &'a str,
}

impl<'a> PlanNode<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let text = line.trim_start_matches([' ', ':', '+', '-']);
        let (kind, details) = text.split_once('(')?;
        let details = details.strip_suffix(')').unwrap_or(details);
        Some(Self { depth: (line.len() - text.len()) / INDENT_WIDTH, kind, details })
    }
}

fn json_text(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace(char::is_control, " ")
}

fn xml_text(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace(char::is_control, " ")
}
