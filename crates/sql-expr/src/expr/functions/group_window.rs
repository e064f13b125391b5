//! Auxiliary functions of group windows, such as `TUMBLE_START`. The binder resolves them if GROUP BY has the
//! matching window; anywhere else they are an error.

use super::signature::{Function, written};
use crate::expr::ScalarExpr;
use crate::expr::infer::FunctionError;

pub(crate) const TABLE: &[Function] = &[
    written("HOP_END", "the end of the group's window", "AAA", outside).form("HOP_END(time, slide, size)"),
    written("HOP_PROCTIME", "the processing-time attribute of the group's window", "AAA", outside)
        .form("HOP_PROCTIME(time, slide, size)"),
    written("HOP_ROWTIME", "the rowtime attribute of the group's window", "AAA", outside)
        .form("HOP_ROWTIME(time, slide, size)"),
    written("HOP_START", "the start of the group's window", "AAA", outside)
        .form("HOP_START(time, slide, size)"),
    written("SESSION_END", "the end of the group's session", "AA", outside).form("SESSION_END(time, gap)"),
    written("SESSION_PROCTIME", "the processing-time attribute of the group's session", "AA", outside)
        .form("SESSION_PROCTIME(time, gap)"),
    written("SESSION_ROWTIME", "the rowtime attribute of the group's session", "AA", outside)
        .form("SESSION_ROWTIME(time, gap)"),
    written("SESSION_START", "the start of the group's session", "AA", outside)
        .form("SESSION_START(time, gap)"),
    written("TUMBLE_END", "the end of the group's window", "AA", outside).form("TUMBLE_END(time, size)"),
    written("TUMBLE_PROCTIME", "the processing-time attribute of the group's window", "AA", outside)
        .form("TUMBLE_PROCTIME(time, size)"),
    written("TUMBLE_ROWTIME", "the rowtime attribute of the group's window", "AA", outside)
        .form("TUMBLE_ROWTIME(time, size)"),
    written("TUMBLE_START", "the start of the group's window", "AA", outside)
        .form("TUMBLE_START(time, size)"),
];

fn outside(_: Vec<ScalarExpr>) -> Result<ScalarExpr, FunctionError> {
    Err(FunctionError::NoWindow)
}
