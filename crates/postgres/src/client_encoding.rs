//! Converts text between UTF-8 and a client's `client_encoding`. Performs no I/O.
//!
//! Invariant: text is converted before it is parsed, and after it is escaped. The second byte of a GBK, Big5 or
//! Shift_JIS character can be a backslash.

use std::borrow::Cow;

use streamkeeper_pg_catalog::Type;
use streamkeeper_text::Codec;

use crate::error::{Result, error};
use crate::values::{invalid_utf8_error, write_length_prefixed};

/// PostgreSQL's name of each legacy encoding, its standard name, and its further aliases.
const ENCODINGS: &[(&str, &str, &[&str])] = &[
    ("BIG5", "Big5", &["win950", "windows950"]),
    ("EUC_CN", "GB2312", &[]),
    ("EUC_JP", "EUC-JP", &[]),
    ("EUC_KR", "EUC-KR", &[]),
    ("GB18030", "GB18030", &[]),
    ("GBK", "GBK", &["win936", "windows936"]),
    ("SJIS", "Shift_JIS", &["mskanji", "win932", "windows932"]),
    ("UHC", "windows-949", &["win949"]),
    ("KOI8R", "KOI8-R", &["koi8"]),
    ("KOI8U", "KOI8-U", &[]),
    ("ISO_8859_5", "ISO-8859-5", &[]),
    ("ISO_8859_6", "ISO-8859-6", &[]),
    ("ISO_8859_7", "ISO-8859-7", &[]),
    ("ISO_8859_8", "ISO-8859-8", &[]),
    ("LATIN1", "ISO-8859-1", &[]),
    ("LATIN2", "ISO-8859-2", &[]),
    ("LATIN3", "ISO-8859-3", &[]),
    ("LATIN4", "ISO-8859-4", &[]),
    ("LATIN5", "ISO-8859-9", &[]),
    ("LATIN6", "ISO-8859-10", &[]),
    ("LATIN7", "ISO-8859-13", &[]),
    ("LATIN8", "ISO-8859-14", &[]),
    ("LATIN9", "ISO-8859-15", &[]),
    ("LATIN10", "ISO-8859-16", &[]),
    ("WIN866", "IBM866", &["alt", "windows866"]),
    ("WIN874", "windows-874", &[]),
    ("WIN1250", "windows-1250", &[]),
    ("WIN1251", "windows-1251", &[]),
    ("WIN1252", "windows-1252", &[]),
    ("WIN1253", "windows-1253", &[]),
    ("WIN1254", "windows-1254", &[]),
    ("WIN1255", "windows-1255", &[]),
    ("WIN1256", "windows-1256", &[]),
    ("WIN1257", "windows-1257", &[]),
    ("WIN1258", "windows-1258", &[]),
];

/// The encoding of the text that a client sends and receives.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientEncoding {
    pub(crate) name: &'static str,
    /// `None` for UTF-8.
    codec: Option<Codec>,
}

impl ClientEncoding {
    pub(crate) const UTF8: Self = Self { name: "UTF8", codec: None };

    /// Looks up an encoding. As in PostgreSQL, case and punctuation are ignored.
    pub(crate) fn named(name: &str) -> Option<Self> {
        let is_named = |known: &&str| normalized(known).eq(normalized(name));
        // A SQL_ASCII client accepts bytes without conversion.
        if ["utf8", "unicode", "sqlascii"].iter().any(is_named) {
            return Some(Self::UTF8);
        }

        let (name, standard, _) = ENCODINGS.iter().find(|(name, standard, aliases)| {
            is_named(name) || is_named(standard) || aliases.iter().any(is_named)
        })?;
        Some(Self { name, codec: Some(Codec::named(standard)?) })
    }

    pub(crate) fn is_utf8(self) -> bool {
        self.codec.is_none()
    }

    /// Converts the client's text to UTF-8. The caller validates text that needs no conversion.
    pub(crate) fn decode(self, bytes: &[u8]) -> Result<Cow<'_, [u8]>> {
        let Some(codec) = self.codec.filter(|_| !bytes.is_ascii()) else { return Ok(bytes.into()) };
        let mut text = String::new();
        if !codec.decode(bytes, &mut text) {
            return Err(error("22021", format!("invalid byte sequence for encoding \"{}\"", self.name)));
        }
        Ok(text.into_bytes().into())
    }

    /// Appends UTF-8 text in this encoding. Even after an error, it is complete, with `?` for missing characters.
    pub(crate) fn encode(self, text: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let Some(codec) = self.codec else {
            out.extend_from_slice(text);
            return Ok(());
        };
        let text = std::str::from_utf8(text).map_err(|_| invalid_utf8_error())?;
        let Some(character) = codec.encode(text, out) else { return Ok(()) };

        let bytes: Vec<String> = character.to_string().bytes().map(|byte| format!("{byte:#04x}")).collect();
        let message = format!(
            "character with byte sequence {} in encoding \"UTF8\" has no equivalent in encoding \"{}\"",
            bytes.join(" "),
            self.name
        );
        Err(error("22P05", message))
    }

    /// Converts the text in a parameter, or in a field of a binary COPY, to UTF-8.
    pub(crate) fn decode_value(self, value: &[u8], layout: TextLayout) -> Result<Cow<'_, [u8]>> {
        if self.is_utf8() {
            return Ok(value.into());
        }
        let mut out = Vec::new();
        layout.convert(value, &mut out, &|text, out| {
            self.decode(text).map(|text| out.extend_from_slice(&text))
        })?;
        Ok(out.into())
    }

    /// Appends the length-prefixed fields of a row, with their text in this encoding.
    pub(crate) fn encode_fields(
        self,
        fields: &[u8],
        layouts: &[TextLayout],
        out: &mut Vec<u8>,
    ) -> Result<()> {
        convert_fields(fields, layouts.iter().copied(), out, &|text, out| self.encode(text, out))
    }
}

fn normalized(name: &str) -> impl Iterator<Item = char> {
    name.chars().filter(|letter| letter.is_alphanumeric()).map(|letter| letter.to_ascii_lowercase())
}

/// Which bytes of a value are text.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TextLayout {
    None,
    Whole,
    /// The elements of a binary array.
    Elements,
}

/// The size of the header of a binary array with one dimension. An empty array is shorter.
const ARRAY_HEADER_BYTES: usize = 20;

impl TextLayout {
    pub(crate) fn of(data_type: Type, is_binary: bool) -> Self {
        let is_text = |data_type| {
            matches!(
                data_type,
                Type::TEXT
                    | Type::VARCHAR
                    | Type::BPCHAR
                    | Type::NAME
                    | Type::JSON
                    | Type::JSONB
                    | Type::UNKNOWN
            )
        };
        if !is_binary || is_text(data_type) {
            Self::Whole
        } else if data_type.element().is_some_and(is_text) {
            Self::Elements
        } else {
            Self::None
        }
    }

    fn convert(
        self,
        value: &[u8],
        out: &mut Vec<u8>,
        convert: &impl Fn(&[u8], &mut Vec<u8>) -> Result<()>,
    ) -> Result<()> {
        match self {
            Self::None => out.extend_from_slice(value),
            Self::Whole => convert(value, out)?,
            Self::Elements => {
                let (header, elements) = value.split_at(ARRAY_HEADER_BYTES.min(value.len()));
                out.extend_from_slice(header);
                convert_fields(elements, std::iter::repeat(Self::Whole), out, convert)?;
            }
        }
        Ok(())
    }
}

/// Converts length-prefixed values. A malformed remainder is copied, for its parser to reject.
fn convert_fields(
    mut fields: &[u8],
    layouts: impl Iterator<Item = TextLayout>,
    out: &mut Vec<u8>,
    convert: &impl Fn(&[u8], &mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    for layout in layouts {
        let Some((prefix, rest)) = fields.split_first_chunk() else { break };
        let Ok(length) = usize::try_from(i32::from_be_bytes(*prefix)) else {
            out.extend_from_slice(prefix);
            fields = rest;
            continue;
        };

        let Some((value, rest)) = rest.split_at_checked(length) else { break };
        let mut converted = Ok(());
        write_length_prefixed(out, 0, |out| converted = layout.convert(value, out, convert));
        converted?;
        fields = rest;
    }
    out.extend_from_slice(fields);
    Ok(())
}
