use std::io::Read;

use super::*;

/// Encodes a text as UTF-16, optionally with a byte order mark.
fn utf16(text: &str, mark: bool, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let mark = mark.then_some('\u{feff}');
    mark.into_iter().chain(text.chars()).collect::<String>().encode_utf16().flat_map(to_bytes).collect()
}

#[test]
fn every_unicode_encoding_decodes_to_the_same_text() {
    let text = "id,name\r\n1,Zoë €🦀\r\n";
    let utf8 = |mark: &str| format!("{mark}{text}").into_bytes();
    for bytes in
        [utf8(""), utf8("\u{feff}"), utf16(text, true, u16::to_le_bytes), utf16(text, true, u16::to_be_bytes)]
    {
        assert_eq!(decode(&bytes).unwrap(), text, "{bytes:x?}");
    }
    assert_eq!(decode(b"").unwrap(), "");
    assert_eq!(decode(b"\xff\xfe").unwrap(), "");
    assert_eq!(decode(b"a\0").unwrap(), "a\0");
}

/// A reader that returns one byte at a time.
struct OneByteReader<'a>(&'a [u8]);

impl Read for OneByteReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let length = into.len().min(1);
        self.0.read(&mut into[..length])
    }
}

/// Converts a text at once, and checks that a reader yields the same from single bytes.
fn transcode(bytes: &[u8], charset: &str) -> Vec<u8> {
    let charset = Charset::named(charset).unwrap();
    let mut whole = Vec::new();
    charset.transcode(bytes, &mut whole);

    let mut streamed = Vec::new();
    CharsetReader::new(OneByteReader(bytes), charset).read_to_end(&mut streamed).unwrap();
    assert_eq!(whole, streamed);
    whole
}

#[test]
fn declared_charset_decides_even_if_the_bytes_are_valid_utf8() {
    let long_text = "a🦀é".repeat(1000);
    for (bytes, charset, text) in [
        (&b"M\xfcller, 5 \x80"[..], "Cp1252", "Müller, 5 €"),
        (b"M\xc3\xbc", "windows-1252", "MÃ¼"),
        (b"\x93\x8c\x8b\x9e", "Shift_JIS", "東京"),
        (b"5,\xd4\xaa\n", "GBK", "5,元\n"),
        (b"\xc3\xa9\xcc\xa8", "MS936", "茅台"),
        (&utf16(&long_text, false, u16::to_le_bytes), "UTF-16LE", &long_text),
        (&utf16(&long_text, false, u16::to_be_bytes), "UTF_16BE", &long_text),
    ] {
        assert_eq!(transcode(bytes, charset), text.as_bytes(), "{charset}");
    }
    assert_eq!(Charset::named("latin"), None);
}

#[test]
fn invalid_sequence_stays_invalid_and_keeps_the_line_end() {
    assert_eq!(transcode(b"a\xd4\nb\xd4", "GBK"), b"a\xff\xff\xff\nb\xff\xff\xff");
}

#[test]
fn invalid_text_error_reports_the_position_and_a_remedy() {
    for (bytes, expected) in [
        (&b"\xef\xbb\xbfid,name\n1,Zo\xeb\n"[..], "UTF-8: byte 15, in line 2, is 0xEB"),
        (b"i\0d\0", "UTF-8: byte 1, in line 1, is 0x00"),
        (b"\xff\xfea\0\n\0\x3e\xd8b\0", "UTF-16LE: line 2 has an invalid byte"),
        (b"\xfe\xff\0a\0", "UTF-16BE: line 1 has an invalid byte"),
    ] {
        let error = decode(bytes).unwrap_err().to_string();
        assert_eq!(error, format!("the text is not {expected}; save the file as UTF-8"));
    }
}

#[test]
fn text_over_the_size_limit_is_rejected() {
    assert_eq!(read(&b"abc"[..], 3).expect("the text is within the limit"), "abc");
    assert_eq!(
        read(&b"abcd"[..], 3).expect_err("the text exceeds the limit").to_string(),
        "it is larger than 3 bytes"
    );
}

#[test]
fn latin1_lacks_the_letters_of_its_windows_code_page() {
    for (name, expected, decoded) in [("ISO-8859-1", b"\xe4?", "ä\u{80}"), ("Cp1252", b"\xe4\x80", "ä€")]
    {
        let codec = Codec::named(name).unwrap();
        let mut bytes = Vec::new();
        codec.encode("ä€", &mut bytes);
        assert_eq!(bytes, expected);

        let mut text = String::new();
        assert!(codec.decode(b"\xe4\x80", &mut text));
        assert_eq!(text, decoded);
    }
}
