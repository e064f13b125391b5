//! Evaluates simple JSON paths, such as `$.a.b[0]`, `$.a[*].b` and `$..b`, on an indexed column.

use super::{IndexedColumn, Node, NodeWriter, close};
use crate::expr::ColumnarValue;
use crate::expr::eval::Args;
use crate::expr::functions::json_path::{Path, SimpleStep};

/// Maximum size of the matches of an indefinite path. They can be much larger than their document, so the full
/// evaluator, which has a memory budget, is used instead.
const MAX_MATCH_BYTES: usize = 1 << 20;

/// Why a path has no value in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Miss {
    /// The path matches nothing, or JSON null.
    NoMatch,
    /// The index cannot determine the result, so the caller must use the full parser.
    Unknown,
}

/// Evaluates a constant, simple path on a column.
pub(crate) struct IndexedPath<'a> {
    pub(crate) lax: bool,
    steps: Vec<SimpleStep>,
    /// Whether the path matches at most one value. Otherwise its result is an array of the matches.
    is_definite: bool,
    column: IndexedColumn<'a>,
}

impl<'a> IndexedPath<'a> {
    /// Prepares a call whose first arguments are the document and the path. Returns `None` if the index
    /// cannot be used.
    pub(crate) fn new(args: &Args<'a>) -> Option<Self> {
        let [_, ColumnarValue::Scalar(_), ..] = args.values else { return None };
        let path = Path::parse(args.str(1).get(0)?)?;
        let steps = path.simple_steps()?;
        let is_definite =
            steps.iter().all(|step| matches!(step, SimpleStep::Field(_) | SimpleStep::Element(_)));
        Some(Self { lax: path.lax, steps, is_definite, column: IndexedColumn::new(args)? })
    }

    /// The value that a definite path matches.
    #[inline]
    pub(crate) fn find(&self, row: usize) -> Result<Node<'_>, Miss> {
        let mut node = self.column.root(row).filter(|_| self.is_definite).ok_or(Miss::Unknown)?;
        for step in &self.steps {
            node = child(node, step).ok_or(Miss::NoMatch)?;
        }
        if node.is_null() { Err(Miss::NoMatch) } else { Ok(node) }
    }

    /// Appends the result of the path as JSON. After a miss, `out` may hold partial output.
    pub(crate) fn write<'b>(
        &'b self,
        row: usize,
        writer: &mut NodeWriter<'b>,
        out: &mut String,
    ) -> Result<(), Miss> {
        if self.is_definite {
            return writer.write(self.find(row)?, out).ok_or(Miss::Unknown);
        }

        out.push('[');
        for_each_match(&self.steps, self.column.root(row).ok_or(Miss::Unknown)?, !self.lax, &mut |node| {
            writer.write(node, out).filter(|()| out.len() <= MAX_MATCH_BYTES).ok_or(Miss::Unknown)?;
            out.push(',');
            Ok(())
        })?;
        close(']', out);
        Ok(())
    }
}

/// The value that a definite step selects.
#[inline]
fn child<'a>(node: Node<'a>, step: &SimpleStep) -> Option<Node<'a>> {
    match step {
        SimpleStep::Field(name) => node.field(name),
        SimpleStep::Element(position) => node.element(*position),
        SimpleStep::All | SimpleStep::RecursiveDescent => None,
    }
}

/// Visits the matches of an indefinite path. `must_match` is set for a strict path, up to its first indefinite
/// step.
fn for_each_match<'a>(
    steps: &[SimpleStep],
    node: Node<'a>,
    must_match: bool,
    visit: &mut impl FnMut(Node<'a>) -> Result<(), Miss>,
) -> Result<(), Miss> {
    let Some((step, rest)) = steps.split_first() else { return visit(node) };
    match step {
        SimpleStep::All => node.children().try_for_each(|child| for_each_match(rest, child, false, visit)),
        SimpleStep::RecursiveDescent => {
            for_each_match(rest, node, false, visit)?;
            let mut nested = node.children().filter(|child| child.is_container());
            nested.try_for_each(|child| for_each_match(steps, child, false, visit))
        }
        SimpleStep::Field(_) | SimpleStep::Element(_) => match child(node, step) {
            Some(child) => for_each_match(rest, child, must_match, visit),
            // A position beyond the end of an array is no error, even in a strict path.
            None if matches!(step, SimpleStep::Element(_)) && node.is_array() => Ok(()),
            None if must_match => Err(Miss::NoMatch),
            None => Ok(()),
        },
    }
}
