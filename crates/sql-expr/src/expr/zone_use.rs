//! Finds the expressions whose results depend on the session time zone.

use streamkeeper_types::schema::TypeKind;

use super::ScalarExpr;

/// Whether a type is, or contains, a TIMESTAMP_LTZ.
fn has_instant(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::TimestampLtz(_) => true,
        TypeKind::Array(element) | TypeKind::Multiset(element) => has_instant(&element.kind),
        TypeKind::Map(key, value) => has_instant(&key.kind) || has_instant(&value.kind),
        TypeKind::Row(fields) => fields.iter().any(|field| has_instant(&field.data_type.kind)),
        _ => false,
    }
}

/// Whether a cast converts between an instant and a local time or its text.
pub(super) fn cast_uses_zone(from: &TypeKind, to: &TypeKind) -> bool {
    *from != TypeKind::Null && has_instant(from) != has_instant(to)
}

/// Whether the outermost operation of an expression uses the zone.
pub(super) fn uses_zone(expr: &ScalarExpr) -> bool {
    let casts = |input: &ScalarExpr| cast_uses_zone(&input.data_type().kind, &expr.data_type().kind);
    let (function, args) = match expr {
        ScalarExpr::Cast { input, .. } => return casts(input),
        ScalarExpr::Call { function, args, .. } => (*function, args),
        _ => return false,
    };

    let takes_instant = || args.iter().any(|arg| has_instant(&arg.data_type().kind));
    match function {
        "CURRENT_DATE" | "CURRENT_TIME" | "LOCALTIME" | "LOCALTIMESTAMP" | "FROM_UNIXTIME" => true,
        "UNIX_TIMESTAMP" => !args.is_empty(),
        "DATE_FORMAT" | "EXTRACT" | "FLOOR" | "CEIL" | "PRINTF" => takes_instant(),
        // The PostgreSQL dialect names its overloads in lower case.
        "cast" => args.iter().any(casts),
        "to_timestamp.text" => true,
        _ => function.ends_with(".timestamptz"),
    }
}

impl ScalarExpr {
    /// Whether the result may depend on the zone. Any computation with an instant counts, because many functions
    /// format their arguments.
    pub fn may_use_zone(&self) -> bool {
        let is_instant = |expr: &Self| has_instant(&expr.data_type().kind);
        let computes_with_instant = match self {
            Self::Column { .. } | Self::Outer { .. } | Self::Literal { .. } => return false,
            Self::Cast { .. } => false,
            Self::Call { .. } | Self::User { .. } => {
                is_instant(self) || self.children().iter().any(is_instant)
            }
        };
        computes_with_instant || uses_zone(self) || self.children().iter().any(Self::may_use_zone)
    }
}
