//! PostgreSQL's data types: OIDs, names, and implicit casts.

/// A type, by its OID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Type(pub u32);

/// The `pg_type` entry of a non-array type.
pub(crate) struct BaseType {
    pub(crate) data_type: Type,
    /// The OID of the corresponding array type, or 0.
    pub(crate) array_oid: u32,
    pub(crate) typname: &'static str,
    name: &'static str,
    array_name: &'static str,
    size: i16,
    pub(crate) category: &'static str,
}

macro_rules! types {
    ($($constant:ident $oid:literal $array:literal $typname:literal $name:literal $size:literal $category:literal,)*) => {
        impl Type {
            $(#[doc = concat!("`", $name, "`")] pub const $constant: Type = Type($oid);)*
        }
        pub(crate) const BASE_TYPES: &[BaseType] = &[$(BaseType {
            data_type: Type($oid),
            array_oid: $array,
            typname: $typname,
            name: $name,
            array_name: concat!($name, "[]"),
            size: $size,
            category: $category,
        },)*];
    };
}

types! {
    BOOL 16 1000 "bool" "boolean" 1 "B",
    BYTEA 17 1001 "bytea" "bytea" -1 "U",
    CHAR 18 1002 "char" "\"char\"" 1 "Z",
    NAME 19 1003 "name" "name" 64 "S",
    INT8 20 1016 "int8" "bigint" 8 "N",
    INT2 21 1005 "int2" "smallint" 2 "N",
    INT2VECTOR 22 1006 "int2vector" "int2vector" -1 "A",
    INT4 23 1007 "int4" "integer" 4 "N",
    REGPROC 24 1008 "regproc" "regproc" 4 "N",
    TEXT 25 1009 "text" "text" -1 "S",
    OID 26 1028 "oid" "oid" 4 "N",
    OIDVECTOR 30 1013 "oidvector" "oidvector" -1 "A",
    JSON 114 199 "json" "json" -1 "U",
    FLOAT4 700 1021 "float4" "real" 4 "N",
    FLOAT8 701 1022 "float8" "double precision" 8 "N",
    UNKNOWN 705 0 "unknown" "unknown" -2 "X",
    BPCHAR 1042 1014 "bpchar" "character" -1 "S",
    VARCHAR 1043 1015 "varchar" "character varying" -1 "S",
    DATE 1082 1182 "date" "date" 4 "D",
    TIME 1083 1183 "time" "time without time zone" 8 "D",
    TIMESTAMP 1114 1115 "timestamp" "timestamp without time zone" 8 "D",
    TIMESTAMPTZ 1184 1185 "timestamptz" "timestamp with time zone" 8 "D",
    INTERVAL 1186 1187 "interval" "interval" 16 "T",
    NUMERIC 1700 1231 "numeric" "numeric" -1 "N",
    REGCLASS 2205 2210 "regclass" "regclass" 4 "N",
    REGTYPE 2206 2211 "regtype" "regtype" 4 "N",
    RECORD 2249 0 "record" "record" -1 "P",
    ANY 2276 0 "any" "\"any\"" 4 "P",
    ANYARRAY 2277 0 "anyarray" "anyarray" -1 "P",
    VOID 2278 0 "void" "void" 4 "P",
    TRIGGER 2279 0 "trigger" "trigger" 4 "P",
    ANYELEMENT 2283 0 "anyelement" "anyelement" 4 "P",
    UUID 2950 2951 "uuid" "uuid" 16 "U",
    JSONB 3802 3807 "jsonb" "jsonb" -1 "U",
    REGNAMESPACE 4089 4090 "regnamespace" "regnamespace" 4 "N",
    REGROLE 4096 4097 "regrole" "regrole" 4 "N",
}

impl Type {
    pub(crate) const TEXT_ARRAY: Type = Type(1009);
    pub(crate) const NAME_ARRAY: Type = Type(1003);

    fn base(self) -> Option<&'static BaseType> {
        BASE_TYPES.iter().find(|base| base.data_type == self)
    }

    fn base_of_array(self) -> Option<&'static BaseType> {
        BASE_TYPES.iter().find(|base| base.array_oid == self.0 && self.0 != 0)
    }

    /// The type's name, as `format_type` returns it.
    pub fn name(self) -> &'static str {
        self.base()
            .map(|base| base.name)
            .or(self.base_of_array().map(|base| base.array_name))
            .unwrap_or("???")
    }

    /// The size of a value in bytes. It is negative for variable-length types.
    pub fn size(self) -> i16 {
        self.base().map_or(-1, |base| base.size)
    }

    /// The array type whose elements have this type.
    pub fn array(self) -> Option<Type> {
        self.base().filter(|base| base.array_oid != 0).map(|base| Type(base.array_oid))
    }

    /// The type of the elements, if this is an array.
    pub fn element(self) -> Option<Type> {
        match self {
            Type::INT2VECTOR => Some(Type::INT2),
            Type::OIDVECTOR => Some(Type::OID),
            _ => self.base_of_array().map(|base| base.data_type),
        }
    }

    /// The prefix of the type's I/O functions, such as `text` in `textrecv`. Drivers recognize types by these
    /// function names.
    pub(crate) fn function_prefix(self) -> String {
        match self.base() {
            None => "array_".to_owned(),
            Some(base) if "DTP".contains(base.category) => format!("{}_", base.typname),
            Some(base) if matches!(self, Type::NUMERIC | Type::JSON | Type::JSONB | Type::UUID) => {
                format!("{}_", base.typname)
            }
            Some(base) => base.typname.to_owned(),
        }
    }

    /// The type's name in `pg_type`.
    pub(crate) fn typname(self) -> String {
        match self.base_of_array() {
            Some(base) => format!("_{}", base.typname),
            None => self.base().map_or("???", |base| base.typname).to_owned(),
        }
    }

    /// Resolves a SQL type name, ignoring its modifiers.
    pub(crate) fn from_sql_name(text: &str) -> Option<Type> {
        let text = text.trim().to_lowercase();
        let text = text.strip_prefix("pg_catalog.").unwrap_or(&text);
        let (text, is_array) = text.split_once('[').map_or((text, false), |(element, _)| (element, true));

        let modified = text.split_once('(').zip(text.split_once(')'));
        let text = modified.map_or(text.to_owned(), |((before, _), (_, after))| format!("{before}{after}"));

        let name = match text.trim() {
            "int" => "int4",
            "float" => "float8",
            "decimal" | "dec" => "numeric",
            "char" => "bpchar",
            other => other.trim_matches('"'),
        };
        let (name, is_array) = name.strip_prefix('_').map_or((name, is_array), |element| (element, true));

        let found = BASE_TYPES.iter().find(|base| base.typname == name || base.name == name)?.data_type;
        if is_array { found.array() } else { Some(found) }
    }

    /// The type's name with its modifier (`atttypmod`), such as `numeric(10,2)`.
    pub(crate) fn format(self, modifier: i32) -> String {
        if let Some(base) = self.base_of_array() {
            return base.data_type.format(modifier) + "[]";
        }
        let name = self.name();
        match self {
            Type::NUMERIC if modifier >= 4 => {
                format!("{name}({},{})", (modifier - 4) >> 16, (modifier - 4) & 0xffff)
            }
            Type::VARCHAR | Type::BPCHAR if modifier >= 4 => format!("{name}({})", modifier - 4),
            Type::TIME | Type::TIMESTAMP | Type::TIMESTAMPTZ if modifier >= 0 => {
                name.replacen(' ', &format!("({modifier}) "), 1)
            }
            _ => name.to_owned(),
        }
    }

    pub(crate) fn collation(self) -> u32 {
        match self.element().unwrap_or(self) {
            Type::NAME => 950,
            Type::TEXT | Type::VARCHAR | Type::BPCHAR => 100,
            _ => 0,
        }
    }

    pub(crate) fn storage(self) -> &'static str {
        match self {
            Type::NUMERIC => "m",
            _ if self.size() == -1 && !self.is_vector() => "x",
            _ => "p",
        }
    }

    pub(crate) fn is_vector(self) -> bool {
        matches!(self, Type::INT2VECTOR | Type::OIDVECTOR)
    }

    pub(crate) fn is_integer(self) -> bool {
        matches!(self, Type::INT2 | Type::INT4 | Type::INT8)
    }

    pub(crate) fn is_float(self) -> bool {
        matches!(self, Type::FLOAT4 | Type::FLOAT8)
    }

    pub(crate) fn is_string(self) -> bool {
        matches!(self, Type::TEXT | Type::VARCHAR | Type::NAME | Type::CHAR)
    }

    /// Whether this is an OID alias type such as `regclass`, which is displayed as the object's name.
    pub(crate) fn is_reg(self) -> bool {
        matches!(self, Type::REGCLASS | Type::REGTYPE | Type::REGPROC | Type::REGNAMESPACE | Type::REGROLE)
    }

    pub(crate) fn is_oid(self) -> bool {
        self == Type::OID || self.is_reg()
    }

    /// Whether the interpreter supports non-NULL values of this type.
    pub(crate) fn is_supported(self) -> bool {
        let scalar = self.element().unwrap_or(self);
        scalar.is_integer()
            || scalar.is_float()
            || scalar.is_string()
            || scalar.is_oid()
            || scalar == Type::BOOL
    }

    /// Whether this type can be implicitly cast to `to`.
    pub(crate) fn coerces_to(self, to: Type) -> bool {
        match (self.element(), to.element()) {
            _ if self == to || self == Type::UNKNOWN => true,
            (Some(from), Some(element)) => from.coerces_to(element) && !to.is_vector(),
            _ if self.is_integer() => {
                to.is_oid() || to.is_float() || (to.is_integer() && to.size() > self.size())
            }
            _ if self.is_string() => (to.is_string() && to != Type::CHAR) || to == Type::REGCLASS,
            _ if self.is_oid() => to.is_oid(),
            _ => self == Type::FLOAT4 && to == Type::FLOAT8,
        }
    }

    /// The common type to which both types are cast for a comparison, or within one column.
    pub(crate) fn common_type(self, other: Type) -> Option<Type> {
        match (self.element(), other.element()) {
            _ if self == other || other == Type::UNKNOWN => Some(self),
            _ if self == Type::UNKNOWN => Some(other),
            (Some(left), Some(right)) => left.common_type(right)?.array(),
            _ if self.is_string() || other.is_string() => {
                (self.is_string() == other.is_string()).then_some(Type::TEXT)
            }
            _ if self.is_oid() && other.is_oid() => Some(Type::OID),
            _ if self.coerces_to(other) => Some(other),
            _ => other.coerces_to(self).then_some(self),
        }
    }
}
