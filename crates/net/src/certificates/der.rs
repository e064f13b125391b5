//! A DER reader (ITU-T X.690) for local key stores. It borrows its input and checks every length.
//!
//! Unlike the strict decoder that reads peers' certificates, it accepts lengths that are not minimally
//! encoded, because PKCS #12 files may use BER.

use super::x509::Certificate;

/// ASN.1 tags.
#[allow(missing_docs)]
pub mod tag {
    pub const INTEGER: u8 = 0x02;
    pub const OCTET_STRING: u8 = 0x04;
    pub const OID: u8 = 0x06;
    pub const SEQUENCE: u8 = 0x30;
    pub const SET: u8 = 0x31;
    pub const CONTEXT_0: u8 = 0xa0;
}

/// A DER value with its tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Value<'a> {
    /// The tag.
    pub tag: u8,
    /// The content, without the tag and the length.
    pub content: &'a [u8],
    /// The complete encoding, including the tag and the length.
    pub whole: &'a [u8],
}

impl<'a> Value<'a> {
    /// A reader for the nested values.
    pub fn inside(self) -> Der<'a> {
        Der(self.content)
    }
}

/// A reader for consecutive DER values.
#[derive(Debug, Clone, Copy)]
pub struct Der<'a>(pub &'a [u8]);

impl<'a> Der<'a> {
    /// Whether all values have been read.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Reads the next value. Returns `None` at the end of the input, or if the value is malformed.
    pub fn value(&mut self) -> Option<Value<'a>> {
        let bytes = self.0;
        let tag = *bytes.first()?;
        let first = *bytes.get(1)?;
        let (length, header) = match first {
            0..=0x7f => (usize::from(first), 2),
            0x81..=0x84 => {
                let octets = bytes.get(2..2 + usize::from(first & 0x7f))?;
                let length = octets.iter().fold(0usize, |length, octet| length << 8 | usize::from(*octet));
                (length, 2 + octets.len())
            }
            // Indefinite lengths (BER) and lengths of more than four octets are unsupported.
            0x80 | 0x85.. => return None,
        };
        let end = header.checked_add(length)?;
        let whole = bytes.get(..end)?;
        self.0 = bytes.get(end..)?;
        Some(Value { tag, content: whole.get(header..)?, whole })
    }

    /// Reads the next value. Returns `None` if it does not have this tag.
    pub fn expect(&mut self, tag: u8) -> Option<Value<'a>> {
        self.value().filter(|value| value.tag == tag)
    }

    /// Reads the next value if it has this tag, and otherwise consumes nothing.
    pub fn optional(&mut self, tag: u8) -> Option<Value<'a>> {
        match self.0.first() == Some(&tag) {
            true => self.value(),
            false => None,
        }
    }

    /// Reads a SEQUENCE, and returns a reader for its elements.
    pub fn sequence(&mut self) -> Option<Der<'a>> {
        self.expect(tag::SEQUENCE).map(Value::inside)
    }

    /// Reads an INTEGER that fits into a `u32`.
    pub fn number(&mut self) -> Option<u32> {
        let content = self.expect(tag::INTEGER)?.content;
        let positive = content.first().is_some_and(|first| *first < 0x80) && content.len() <= 5;
        if !positive {
            return None;
        }
        content.iter().fold(0u64, |number, octet| number << 8 | u64::from(*octet)).try_into().ok()
    }
}

/// Appends a value: its tag, its length, and the parts of its content.
pub fn write(out: &mut Vec<u8>, tag: u8, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    out.push(tag);
    if length < 0x80 {
        out.push(length as u8);
    } else {
        let octets = length.to_be_bytes();
        let octets = &octets[length.leading_zeros() as usize / 8..];
        out.push(0x80 | octets.len() as u8);
        out.extend_from_slice(octets);
    }
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// Formats an encoded object identifier in dotted notation. Returns `None` if it is malformed.
pub fn dotted(oid: &[u8]) -> Option<String> {
    let mut arcs: Vec<u64> = Vec::new();
    let mut arc = 0u64;
    for octet in oid {
        arc = arc.checked_mul(128)? | u64::from(octet & 0x7f);
        if octet & 0x80 == 0 {
            if arcs.is_empty() {
                let root = (arc / 40).min(2);
                arcs.push(root);
                arc -= root * 40;
            }
            arcs.push(arc);
            arc = 0;
        }
    }
    let complete = oid.last().is_some_and(|octet| octet & 0x80 == 0);
    complete.then(|| arcs.iter().map(u64::to_string).collect::<Vec<_>>().join("."))
}

/// A certificate's DER-encoded issuer name, subject name and public key (a bit string).
#[allow(missing_docs)]
pub struct Names<'a> {
    pub issuer: &'a [u8],
    pub subject: &'a [u8],
    pub public_key: &'a [u8],
}

/// Extracts the names and public key of a DER certificate. Returns `None` if it is malformed.
pub fn names_of(certificate: &[u8]) -> Option<Names<'_>> {
    let certificate = Certificate::parse(certificate)?;
    Some(Names {
        issuer: Der(certificate.issuer).sequence()?.0,
        subject: Der(certificate.subject.0).sequence()?.0,
        public_key: certificate.public_key()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_values_are_read_and_invalid_lengths_are_rejected() {
        let bytes = [0x30, 0x06, 0x02, 0x01, 0x05, 0x04, 0x01, 0x61, 0x05, 0x00];
        let mut der = Der(&bytes);
        let mut inside = der.sequence().unwrap();
        assert_eq!(inside.number(), Some(5));
        assert_eq!(inside.expect(tag::OCTET_STRING).unwrap().content, b"a");
        assert!(inside.is_empty());
        assert_eq!(der.value().unwrap().whole, [5, 0]);
        for bad in [
            &[0x30][..],
            &[0x30, 0x80],
            &[0x30, 0x02, 0],
            &[0x30, 0x84, 0xff, 0xff, 0xff, 0xff],
            &[0x30, 0x82, 0x01],
        ] {
            assert_eq!(Der(bad).value(), None, "{bad:?}");
        }
    }

    #[test]
    fn values_of_any_length_round_trip() {
        for length in [0, 1, 0x7f, 0x80, 0xff, 0x100, 70_000] {
            let content = vec![7; length];
            let mut bytes = Vec::new();
            write(&mut bytes, tag::SEQUENCE, &[&content[..length / 2], &content[length / 2..]]);
            let mut der = Der(&bytes);
            assert_eq!((der.sequence().map(|inside| inside.0), der.is_empty()), (Some(&content[..]), true));
        }
    }

    #[test]
    fn object_identifiers_are_formatted_in_dotted_notation() {
        assert_eq!(dotted(&[0x55, 4, 3]).as_deref(), Some("2.5.4.3"));
        assert_eq!(
            dotted(&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 1]).as_deref(),
            Some("1.2.840.113549.1.9.1")
        );
        assert_eq!(dotted(&[0x88, 0x37, 3]).as_deref(), Some("2.999.3"));
        assert_eq!(dotted(&[0x86]), None);
        assert_eq!(dotted(&[0xff; 12]), None);
    }
}
