//! An XML document on its way to `s3s`, which would drop CDATA, stray text and unknown elements. Pure.

use quick_xml::escape::escape;
use quick_xml::events::Event;
use s3s::dto::Tag;
use s3s::xml::Deserializer;
use s3s::{S3Error, S3Result, s3_error};

const DEPTH_MAX: usize = 16;
/// Elements in which nothing may be overlooked, and their children. A rule without one of its conditions would delete more.
const STRICT: [(&str, &str); 13] = [
    ("LifecycleConfiguration", "Rule"),
    (
        "Rule",
        "ID Status Prefix Filter Expiration AbortIncompleteMultipartUpload Transition NoncurrentVersionExpiration NoncurrentVersionTransition",
    ),
    ("Filter", "Prefix Tag ObjectSizeGreaterThan ObjectSizeLessThan And"),
    ("And", "Prefix Tag ObjectSizeGreaterThan ObjectSizeLessThan"),
    ("Tags", "Tag"),
    ("Tag", "Key Value"),
    ("Expiration", "Days Date ExpiredObjectDeleteMarker"),
    ("AbortIncompleteMultipartUpload", "DaysAfterInitiation"),
    ("CORSConfiguration", "CORSRule"),
    ("CORSRule", "ID AllowedOrigin AllowedMethod AllowedHeader ExposeHeader MaxAgeSeconds"),
    ("CreateBucketConfiguration", "LocationConstraint Location Bucket Tags"),
    ("Object", "Key VersionId ETag LastModifiedTime Size"),
    (
        "Part",
        "PartNumber ETag Size LastModified ChecksumCRC32 ChecksumCRC32C ChecksumCRC64NVME ChecksumSHA1 ChecksumSHA256",
    ),
];

fn malformed(why: impl std::fmt::Display) -> S3Error {
    s3_error!(MalformedXML, "The XML is malformed: {}.", protocol::text::escape(&why.to_string()))
}

/// The document with its CDATA as text, and without comments.
pub(crate) fn normalize(document: &[u8]) -> S3Result<String> {
    let text = str::from_utf8(document).map_err(malformed)?.trim_start_matches('\u{feff}');
    let (mut reader, mut normal) = (quick_xml::Reader::from_str(text), String::with_capacity(text.len()));
    let mut open: Vec<Option<(&str, &str)>> = Vec::new();
    loop {
        let start = reader.buffer_position() as usize;
        let event = reader.read_event().map_err(malformed)?;
        let (raw, strict) = (&text[start..reader.buffer_position() as usize], open.last().copied().flatten());
        match (&event, strict) {
            (Event::Eof, _) => return Ok(normal),
            (Event::Comment(_) | Event::PI(_), _) => continue,
            (Event::DocType(_), _) => return Err(malformed("it has a DOCTYPE")),
            (Event::Start(_), _) if open.len() == DEPTH_MAX => {
                return Err(malformed("it is nested too deeply"));
            }
            (Event::Start(element) | Event::Empty(element), _) => {
                let name = element.name().0;
                if let Some((parent, _)) =
                    strict.filter(|(_, children)| !children.split(' ').any(|child| child == name))
                {
                    return Err(malformed(format!("{parent} cannot have the element {name:.64}")));
                }
                if strict.is_some()
                    && element.attributes().any(|own| !own.is_ok_and(|own| own.key.0.starts_with("xmlns")))
                {
                    return Err(malformed(format!("{name} cannot have attributes")));
                }
                open.extend(
                    matches!(event, Event::Start(_))
                        .then(|| STRICT.into_iter().find(|(own, _)| *own == name)),
                );
            }
            (Event::End(_), _) => _ = open.pop(),
            (_, Some((parent, _))) if !raw.trim().is_empty() => {
                return Err(malformed(format!("{parent} cannot have text")));
            }
            (Event::CData(data), _) => {
                normal.push_str(&escape(&**data));
                continue;
            }
            _ => {}
        }
        normal.push_str(raw);
    }
}

/// The tags in the element `name` of a normal document, which `s3s` does not read.
pub(crate) fn tags_in(document: &str, name: &str) -> S3Result<Option<Vec<Tag>>> {
    let read = |start: usize| {
        Deserializer::new(&document.as_bytes()[start..]).named_element(name, |list| list.list_content("Tag"))
    };
    document.find(&format!("<{name}")).map(read).transpose().map_err(malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_a_document_is_overlooked() {
        let normal = normalize(
            "\u{feff}<Object> <Key>é&amp;<![CDATA[<b]]><!-- c --></Key><ETag/></Object>".as_bytes(),
        );
        assert_eq!(normal.ok().as_deref(), Some("<Object> <Key>é&amp;&lt;b</Key><ETag/></Object>"));
        for rule in [
            "<Filter>logs/</Filter>",
            "<Filter><prefix>a</prefix></Filter>",
            "<Tag/>",
            "<Filter Prefix='a'/>",
            "<ID>",
            &"<ID>".repeat(99),
        ] {
            assert!(normalize(format!("<Rule>{rule}</Rule>").as_bytes()).is_err(), "{rule}");
        }
    }
}
