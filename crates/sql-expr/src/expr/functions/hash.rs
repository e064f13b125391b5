//! Hash functions and string encodings: character sets, hexadecimal, Base64 and URLs.

use std::fmt::Write as _;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, BinaryBuilder};
use arrow::datatypes::{DataType as ArrowType, Int32Type, Int64Type};
use md5::Md5;
use sha1::Sha1;
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use streamkeeper_net::form;
use streamkeeper_text::{Codec, base64};
use streamkeeper_types::schema::TypeKind;

use super::signature::ResultNullability::{Always, OfArguments};
use super::signature::{Function, bytes, function, string};
use super::string::string_column;
use crate::expr::columns::build_string_column;
use crate::expr::eval::Args;
use crate::expr::{EvalError, budget};

pub(crate) const TABLE: &[Function] = &[
    function(
        "DECODE",
        "the bytes decoded to a string with the given character set",
        "XS",
        string,
        OfArguments,
        decode,
    ),
    function(
        "ENCODE",
        "the string encoded to bytes with the given character set",
        "SS",
        bytes,
        OfArguments,
        encode,
    ),
    function("FROM_BASE64", "the string decoded from Base64", "E", string, OfArguments, from_base64),
    function("HEX", "the integer or string in hexadecimal", "H", string, OfArguments, hex),
    function(
        "MD5",
        "the MD5 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(32),
        OfArguments,
        digest::<Md5>,
    )
    .total()
    .strict_since(4),
    function(
        "PARSE_URL",
        "a part of the URL: HOST, PATH, QUERY, REF, PROTOCOL, AUTHORITY, FILE or USERINFO; with \
         QUERY and a key, that parameter",
        "SS[S",
        string,
        Always,
        parse_url,
    ),
    function(
        "SHA1",
        "the SHA-1 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(40),
        OfArguments,
        digest::<Sha1>,
    )
    .strict_since(4),
    function(
        "SHA2",
        "the SHA-2 hash of the given bit length in hexadecimal digits",
        "EI",
        |_| TypeKind::Varchar(128),
        OfArguments,
        sha2,
    ),
    function(
        "SHA224",
        "the SHA-224 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(56),
        OfArguments,
        digest::<Sha224>,
    ),
    function(
        "SHA256",
        "the SHA-256 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(64),
        OfArguments,
        digest::<Sha256>,
    )
    .total()
    .strict_since(4),
    function(
        "SHA384",
        "the SHA-384 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(96),
        OfArguments,
        digest::<Sha384>,
    ),
    function(
        "SHA512",
        "the SHA-512 hash in hexadecimal digits",
        "E",
        |_| TypeKind::Char(128),
        OfArguments,
        digest::<Sha512>,
    ),
    function("TO_BASE64", "the string or bytes encoded in Base64", "E", string, OfArguments, |a| {
        let input = input_bytes(a)?;
        let offsets = input.value_offsets();
        let bytes = ((offsets[input.len()] - offsets[0]) as usize / 3 + input.len()) * 4;
        budget::require(bytes)?;
        build_string_column(&input, bytes, |row, out| base64::encode(input.value(row), out))
    }),
    function("UNHEX", "the bytes decoded from hexadecimal", "S", bytes, Always, unhex),
    function("URL_DECODE", "the URL-decoded string", "S", string, Always, |a| {
        let text = a.str(0);
        string_column(a, |i, out| {
            out.push_str(&url_decode(text.get(i)?)?);
            Some(())
        })
    }),
    function("URL_ENCODE", "the URL-encoded string", "S", string, Always, |a| {
        let text = a.str(0);
        string_column(a, |i, out| {
            form::encode_into(text.get(i)?, out);
            Some(())
        })
    })
    .total(),
];

fn hex_digits(bytes: &[u8], upper: bool, out: &mut String) {
    let start = out.len();
    let mut buffer = [0; 128];
    for chunk in bytes.chunks(buffer.len() / 2) {
        let digits = &mut buffer[..2 * chunk.len()];
        hex::encode_to_slice(chunk, digits).expect("there is room for two digits per byte");
        out.push_str(str::from_utf8(digits).expect("digits are ASCII"));
    }
    if upper {
        out[start..].make_ascii_uppercase();
    }
}

/// The first argument, a string or bytes, as bytes. The buffers are shared.
fn input_bytes(args: &Args<'_>) -> Result<BinaryArray, EvalError> {
    Ok(arrow::compute::cast(args.values[0].array(), &ArrowType::Binary)?.as_binary::<i32>().clone())
}

fn digest<D: Digest>(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let input = input_bytes(args)?;
    let input = args.col(0, &input);
    string_column(args, |i, out| {
        hex_digits(&D::digest(input.get(i)?), false, out);
        Some(())
    })
}

fn sha2(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let input = input_bytes(args)?;
    let input = args.col(0, &input);
    let length = args.prim::<Int32Type>(1);
    let mut invalid_length = None;
    let result = string_column(args, |i, out| {
        let text = input.get(i)?;
        let length = length.get(i)?;
        match length {
            224 => hex_digits(&Sha224::digest(text), false, out),
            256 => hex_digits(&Sha256::digest(text), false, out),
            384 => hex_digits(&Sha384::digest(text), false, out),
            512 => hex_digits(&Sha512::digest(text), false, out),
            other => invalid_length = Some(other),
        }
        Some(())
    });
    match invalid_length {
        Some(length) => Err(EvalError::new(format!(
            "the hash length must be 224, 256, 384 or 512 bits, but was {length}"
        ))),
        None => result,
    }
}

/// `HEX`: an integer's 64 bits without leading zeros, or a string's UTF-8 bytes.
fn hex(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let array = args.values[0].array();
    let input = args.any(0);
    if *array.data_type() == ArrowType::Utf8 {
        let text = args.str(0);
        return string_column(args, |i, out| {
            hex_digits(text.get(i)?.as_bytes(), true, out);
            Some(())
        });
    }
    if *array.data_type() == ArrowType::Null {
        return Ok(arrow::array::new_null_array(&ArrowType::Utf8, args.rows));
    }
    let numbers = arrow::compute::cast(array, &ArrowType::Int64)?;
    let numbers = numbers.as_primitive::<Int64Type>();
    string_column(args, |i, out| {
        let number = numbers.value(input.index(i)?);
        write!(out, "{number:X}").ok()
    })
}

/// `UNHEX`. Returns NULL if a character is not a hexadecimal digit. If the number of digits is odd, the first
/// digit becomes a zero byte, as in Flink.
fn unhex(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = a.str(0);
    let mut result = BinaryBuilder::new();
    for row in 0..a.rows {
        let bytes = text.get(row).and_then(|text| {
            let (odd_digit, pairs) = text.as_bytes().split_at(text.len() % 2);
            let mut bytes = vec![0; text.len().div_ceil(2)];
            hex::decode_to_slice(pairs, &mut bytes[odd_digit.len()..]).ok()?;
            odd_digit.iter().all(u8::is_ascii_hexdigit).then_some(bytes)
        });
        result.append_option(bytes);
    }
    Ok(Arc::new(result.finish()))
}

fn from_base64(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let input = input_bytes(args)?;
    let text = args.col(0, &input);
    let mut invalid_input = None;
    let result = string_column(args, |i, out| {
        let text = text.get(i)?;
        let mut bytes = Vec::new();
        match (base64::decode(text, &mut bytes), std::str::from_utf8(&bytes)) {
            (true, Ok(decoded)) => out.push_str(decoded),
            (true, Err(_)) => invalid_input = Some((text, "does not encode UTF-8 text")),
            (false, _) => invalid_input = Some((text, "is not Base64")),
        }
        Some(())
    });
    match invalid_input {
        Some((text, reason)) => Err(EvalError::new(format!("'{}' {reason}", String::from_utf8_lossy(text)))),
        None => result,
    }
}

#[derive(Clone, Copy)]
enum Charset {
    Legacy(Codec),
    Ascii,
    Latin1,
    Utf8,
    Utf16 { big_endian: bool, has_bom: bool },
}

fn parse_charset(name: &str) -> Result<Charset, EvalError> {
    Ok(match name.to_ascii_uppercase().as_str() {
        "UTF-8" | "UTF8" => Charset::Utf8,
        "US-ASCII" | "ASCII" => Charset::Ascii,
        "ISO-8859-1" | "LATIN1" | "ISO8859_1" => Charset::Latin1,
        "UTF-16" => Charset::Utf16 { big_endian: true, has_bom: true },
        "UTF-16BE" => Charset::Utf16 { big_endian: true, has_bom: false },
        "UTF-16LE" => Charset::Utf16 { big_endian: false, has_bom: false },
        _ => Charset::Legacy(Codec::named(name).ok_or_else(|| {
            EvalError::new(format!(
                "unknown character set '{name}'; expected a name such as UTF-8, UTF-16, ISO-8859-1, \
                 windows-1252, GBK, Big5, Shift_JIS or EUC-KR"
            ))
        })?),
    })
}

/// The most recently parsed charset. Nearly all calls have the same name in each row.
#[derive(Default)]
struct CharsetCache<'a>(Option<(&'a str, Charset)>);

impl<'a> CharsetCache<'a> {
    fn parse(&mut self, name: &'a str) -> Result<Charset, EvalError> {
        match self.0 {
            Some((cached, charset)) if cached == name => Ok(charset),
            _ => Ok(self.0.insert((name, parse_charset(name)?)).1),
        }
    }
}

fn encode(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = a.str(0);
    let name = a.str(1);
    let mut charsets = CharsetCache::default();
    let mut encoded = Vec::new();
    let mut result = BinaryBuilder::new();
    for row in 0..a.rows {
        let (Some(text), Some(name)) = (text.get(row), name.get(row)) else {
            result.append_null();
            continue;
        };
        let narrow = |limit: u32| text.chars().map(move |c| if (c as u32) < limit { c as u8 } else { b'?' });
        match charsets.parse(name)? {
            Charset::Legacy(codec) => {
                encoded.clear();
                codec.encode(text, &mut encoded);
                result.append_value(&encoded);
            }
            Charset::Utf8 => result.append_value(text),
            Charset::Ascii => result.append_value(narrow(0x80).collect::<Vec<u8>>()),
            Charset::Latin1 => result.append_value(narrow(0x100).collect::<Vec<u8>>()),
            Charset::Utf16 { big_endian, has_bom } => {
                let bom = (has_bom && !text.is_empty()).then_some(0xFEFF_u16);
                let units = bom.into_iter().chain(text.encode_utf16());
                let pair = |unit: u16| if big_endian { unit.to_be_bytes() } else { unit.to_le_bytes() };
                result.append_value(units.flat_map(pair).collect::<Vec<u8>>());
            }
        }
    }
    Ok(Arc::new(result.finish()))
}

fn decode(a: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let bytes = a.bin(0);
    let name = a.str(1);
    let mut charsets = CharsetCache::default();
    let mut failed = None;
    let result = string_column(a, |i, out| {
        let bytes = bytes.get(i)?;
        let name = name.get(i)?;
        match charsets.parse(name).map(|charset| decode_into(charset, bytes, out)) {
            Ok(true) => {}
            Ok(false) => {
                failed = Some(EvalError::new(format!(
                    "the bytes are not valid {name}; name their character set, or use TO_BASE64"
                )));
            }
            Err(error) => failed = Some(error),
        }
        Some(())
    });
    failed.map_or(result, Err)
}

/// Appends the decoded bytes, and returns whether they were valid.
fn decode_into(charset: Charset, bytes: &[u8], out: &mut String) -> bool {
    match charset {
        Charset::Legacy(codec) => codec.decode(bytes, out),
        Charset::Ascii if !bytes.is_ascii() => false,
        Charset::Utf8 | Charset::Ascii => std::str::from_utf8(bytes).map(|text| out.push_str(text)).is_ok(),
        Charset::Latin1 => {
            out.extend(bytes.iter().map(|b| char::from(*b)));
            true
        }
        Charset::Utf16 { mut big_endian, has_bom } => {
            let mut rest = bytes;
            if has_bom && let Some(bom @ ([0xFE, 0xFF] | [0xFF, 0xFE])) = bytes.get(..2) {
                big_endian = bom[0] == 0xFE;
                rest = &bytes[2..];
            }
            let (pairs, odd_byte) = rest.as_chunks();
            let unit = if big_endian { u16::from_be_bytes } else { u16::from_le_bytes };
            let mut decoded = char::decode_utf16(pairs.iter().copied().map(unit));
            odd_byte.is_empty() && decoded.all(|c| c.map(|c| out.push(c)).is_ok())
        }
    }
}

/// Decodes like Java's `URLDecoder`, which unlike RFC 3986 accepts a sign in an escape, as in `%+1`.
fn url_decode(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [byte, tail @ ..] = rest {
        rest = tail;
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digits = std::str::from_utf8(tail.get(..2)?).ok()?;
                rest = &tail[2..];
                u8::from_str_radix(digits, 16).ok()?
            }
            byte => *byte,
        });
    }
    String::from_utf8(bytes).ok()
}

/// The components of a URL, named as in `java.net.URL`.
struct Url<'a> {
    protocol: String,
    authority: Option<&'a str>,
    path: &'a str,
    query: Option<&'a str>,
    fragment: Option<&'a str>,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let text = text.trim();
        let (protocol, rest) = text.split_once(':')?;
        let protocol = protocol.to_ascii_lowercase();
        if !["http", "https", "ftp", "file", "mailto", "jar"].contains(&protocol.as_str()) {
            return None;
        }

        let (rest, fragment) = rest.split_once('#').map_or((rest, None), |(r, f)| (r, Some(f)));
        let (rest, query) = rest.split_once('?').map_or((rest, None), |(r, q)| (r, Some(q)));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) => {
                let end = rest.find('/').unwrap_or(rest.len());
                (Some(&rest[..end]), &rest[end..])
            }
            None => (None, rest),
        };

        let url = Self { protocol, authority, path, query, fragment };
        let port = url.host_and_port().and_then(|(_, port)| port).unwrap_or("");
        (port.is_empty() || port.parse::<u32>().is_ok()).then_some(url)
    }

    fn host_and_port(&self) -> Option<(&'a str, Option<&'a str>)> {
        let authority = self.authority?;
        let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
        let after_brackets = host.rfind(']').unwrap_or(0);
        Some(match host[after_brackets..].find(':') {
            Some(at) => (&host[..after_brackets + at], Some(&host[after_brackets + at + 1..])),
            None => (host, None),
        })
    }

    fn write_part(&self, name: &str, out: &mut String) -> Option<()> {
        let part = match name {
            "HOST" => self.host_and_port()?.0,
            "PATH" | "FILE" => self.path,
            "QUERY" => self.query?,
            "REF" => self.fragment?,
            "PROTOCOL" => &self.protocol,
            "AUTHORITY" => self.authority?,
            "USERINFO" => self.authority?.rsplit_once('@')?.0,
            _ => return None,
        };
        out.push_str(part);
        if let ("FILE", Some(query)) = (name, self.query) {
            out.push('?');
            out.push_str(query);
        }
        Some(())
    }
}

/// `PARSE_URL(url, part, key)`. Returns NULL if the URL is invalid or lacks the part.
fn parse_url(args: &Args<'_>) -> Result<ArrayRef, EvalError> {
    let text = args.str(0);
    let part = args.str(1);
    let key = (args.len() > 2).then(|| args.str(2));
    string_column(args, |i, out| {
        let url = Url::parse(text.get(i)?)?;
        let part = part.get(i)?;
        let Some(key) = &key else { return url.write_part(part, out) };
        let key = key.get(i)?;
        if part != "QUERY" {
            return None;
        }
        let pairs = url.query?.split('&');
        let value = pairs.filter_map(|pair| pair.split_once('=')).find(|(name, _)| *name == key)?.1;
        out.push_str(value);
        Some(())
    })
}
