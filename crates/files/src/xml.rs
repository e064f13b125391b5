//! Extracts values from the XML responses of S3 and STS, and from Hadoop's configuration files.
//!
//! The input may be a fragment, or an error message that quotes a response. It is read up to its first syntax
//! error. Namespace prefixes are ignored.

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::Event;

/// The unparsed content of each element with this name.
pub(crate) fn elements<'a>(xml: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    // Skip the text before the first tag, such as a byte order mark or a message with a URL.
    let xml = xml.find('<').map_or("", |start| &xml[start..]);
    let mut reader = Reader::from_str(xml);
    reader.config_mut().allow_dangling_amp = true;
    std::iter::from_fn(move || {
        loop {
            match reader.read_event().ok()? {
                Event::Start(tag) if tag.local_name().as_ref() == name => {
                    let span = reader.read_to_end(tag.name()).ok()?;
                    return xml.get(span.start as usize..span.end as usize);
                }
                Event::Empty(tag) if tag.local_name().as_ref() == name => return Some(""),
                Event::Eof => return None,
                _ => {}
            }
        }
    })
}

/// The text of the first element with this name, with references and CDATA sections resolved.
pub(crate) fn element_text(xml: &str, name: &str) -> Option<String> {
    let mut reader = Reader::from_str(elements(xml, name).next()?);
    reader.config_mut().allow_dangling_amp = true;
    let mut text = String::new();
    loop {
        match reader.read_event().ok()? {
            Event::Text(part) => text.push_str(&part),
            Event::CData(part) => text.push_str(&part),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &*name);
                text.push_str(unescape(&reference).as_deref().unwrap_or(&reference));
            }
            Event::Eof => return Some(text),
            _ => {}
        }
    }
}

/// The names and values in a configuration file such as `core-site.xml`.
pub fn hadoop_properties(xml: &str) -> impl Iterator<Item = (String, String)> {
    let trimmed = |property, element| Some(element_text(property, element)?.trim().to_owned());
    elements(xml, "property")
        .filter_map(move |property| trimmed(property, "name").zip(trimmed(property, "value")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_and_cdata_sections_are_resolved() {
        for (xml, expected) in [
            ("<A><Key>a/b &amp;lt; &lt;c&gt;</Key><Key>d</Key></A>", Some("a/b &lt; <c>")),
            ("<Key> a&#x9;b&#233;&#39; </Key>", Some(" a\tbé' ")),
            ("<Key><![CDATA[a<b]]>c</Key>", Some("a<bc")),
            ("\u{feff}<?xml version=\"1.0\"?><s3:Key xmlns:s3=\"x\">a</s3:Key>", Some("a")),
            ("<!-- <Key>no</Key> --><Key/>", Some("")),
            ("GET /?a=1&b=2 failed: <Error><Key>a & b</Key></Error>", Some("a & b")),
            ("<Keys>a</Keys>", None),
            ("<Key>truncated", None),
        ] {
            assert_eq!(element_text(xml, "Key").as_deref(), expected, "{xml}");
        }
    }

    #[test]
    fn text_lookup_is_limited_to_the_enclosing_element() {
        let xml = "<R><Upload><Id>1</Id></Upload><Upload></Upload><Id>2</Id></R>";
        let ids: Vec<_> = elements(xml, "Upload").map(|upload| element_text(upload, "Id")).collect();
        assert_eq!(ids, [Some("1".to_owned()), None]);
    }
}
