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
    for bytes in [
        utf8(""),
        utf8("\u{feff}"),
        utf16(text, true, u16::to_le_bytes),
        utf16(text, true, u16::to_be_bytes),
        utf16(text, false, u16::to_le_bytes),
        utf16(text, false, u16::to_be_bytes),
    ] {
        assert_eq!(decode(bytes.clone()).as_deref(), Ok(text), "{bytes:x?}");
    }
    assert_eq!(decode(Vec::new()).as_deref(), Ok(""));
    assert_eq!(decode(vec![0xff, 0xfe]).as_deref(), Ok(""));
    assert_eq!(decode(b"a\0".to_vec()).as_deref(), Ok("a\0"));
}

/// A reader that returns one byte at a time.
struct OneByteReader<'a>(&'a [u8]);

impl Read for OneByteReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let length = into.len().min(1);
        self.0.read(&mut into[..length])
    }
}

#[test]
fn characters_split_across_reads_are_decoded() {
    let bytes = utf16("a🦀é", false, u16::to_le_bytes);
    let read = |bytes: &[u8]| {
        let mut text = String::new();
        Utf16Reader::new(OneByteReader(bytes), Encoding::Utf16Le)
            .read_to_string(&mut text)
            .expect("failed to decode UTF-16");
        text
    };
    assert_eq!(read(&bytes), "a🦀é");
    assert_eq!(read(&bytes[..5]), "a\u{fffd}\u{fffd}");
}

#[test]
fn invalid_utf8_error_reports_the_line_and_byte_offset() {
    let error = decode(b"\xef\xbb\xbfid,name\n1,Zo\xeb\n".to_vec()).expect_err("Latin-1 must be rejected");
    assert_eq!((error.line, error.byte), (2, 15));
    assert_eq!(
        error.to_string(),
        "the text is not UTF-8: byte 15, in line 2, is 0xEB ('ë' in Windows-1252); save it as UTF-8, or convert it from the encoding that \
         it has, as in: iconv -f WINDOWS-1252 -t UTF-8 FILE > NEW"
    );
    let shown = |byte| NotUtf8::new(&[byte], 0).to_string();
    assert!(shown(0x80).contains("'€' in Windows-1252") && shown(0x9f).contains("'Ÿ'"));
    assert!(!shown(0x81).contains("in Windows-1252"));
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
fn conversion_is_advised_only_from_a_certain_charset() {
    let error = |before: &str, text: &str| {
        let mut bytes = before.as_bytes().to_vec();
        Codec::named("GBK").unwrap().encode(text, &mut bytes);
        decode(bytes).unwrap_err().to_string()
    };
    assert!(error("", "-- 按月统计订单金额\n").contains("iconv -f GB18030 "));
    assert!(!error("", "-- 男\n").contains("iconv"));
    assert!(!error("-- 订单\n", "-- 按月统计订单金额\n").contains("iconv"));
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
