//! Outside the internals, the manual's paragraphs, list items and table cells must be short.

use super::files::{events, manual};
use pulldown_cmark::{Event, Tag, TagEnd};

const WORDS_MAX: usize = 80;

/// The text of each paragraph, list item and table cell.
fn passages_in(markdown: &str) -> Vec<String> {
    let (mut found, mut current) = (Vec::new(), String::new());
    for event in events(markdown) {
        match event {
            Event::Text(text) | Event::Code(text) => current.push_str(&text),
            Event::SoftBreak | Event::HardBreak => current.push(' '),
            Event::End(TagEnd::CodeBlock | TagEnd::Heading(_)) => current.clear(),
            // An item of a tight list has no paragraph, so a nested block also ends its text.
            Event::Start(Tag::List(_) | Tag::CodeBlock(_))
            | Event::End(TagEnd::Paragraph | TagEnd::Item | TagEnd::TableCell) => {
                found.push(std::mem::take(&mut current));
            }
            _ => {}
        }
    }
    found.retain(|passage| !passage.is_empty());
    found
}

#[test]
fn no_paragraph_or_cell_is_too_long() {
    let (mut total, mut failures) = (0, Vec::new());
    for page in manual().filter(|page| !page.path.starts_with("docs/internals")) {
        for passage in passages_in(&page.text) {
            total += 1;
            let words = passage.split_whitespace().count();
            if words > WORDS_MAX {
                failures.push(format!("{}: {words} words: {passage:.60}", page.path.display()));
            }
        }
    }
    assert!(failures.is_empty(), "the limit is {WORDS_MAX} words\n{}", failures.join("\n"));
    assert!(total >= 1500, "only {total} paragraphs and cells were found");
}

#[test]
fn passages_span_lines_and_markup_but_not_blocks() {
    let page =
        "# Title\n\na **b**\n[c](x) `d`\n\n```\ncode\n```\n\n* e\n  * f\n\n| g | h |\n|---|---|\n| i | |\n";
    assert_eq!(passages_in(page), ["a b c d", "e", "f", "g", "h", "i"]);
}
