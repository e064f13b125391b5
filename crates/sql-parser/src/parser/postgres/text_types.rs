//! PostgreSQL's types that the engine stores as strings.
//!
//! Each is a `VARCHAR` with a reserved length, which ends in the type's OID. The type therefore passes through
//! views and plans, while connectors, state and Flink SQL see an ordinary string. The lengths are stored in
//! table definitions, and must not change.

use streamkeeper_types::schema::TypeKind;

/// A type whose values are validated or normalized strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextType {
    Uuid,
    Json,
    Jsonb,
}

impl TextType {
    const ALL: [Self; 3] = [Self::Uuid, Self::Json, Self::Jsonb];

    /// The text type that `kind` represents, if any.
    pub fn of(kind: &TypeKind) -> Option<Self> {
        Self::ALL.into_iter().find(|text_type| text_type.kind() == *kind)
    }

    /// The text type with this lower-case name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|text_type| text_type.name() == name)
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Uuid => "uuid",
            Self::Json => "json",
            Self::Jsonb => "jsonb",
        }
    }

    pub fn kind(self) -> TypeKind {
        TypeKind::Varchar(match self {
            Self::Uuid => 2_147_002_950,
            Self::Json => 2_147_000_114,
            Self::Jsonb => 2_147_003_802,
        })
    }
}
