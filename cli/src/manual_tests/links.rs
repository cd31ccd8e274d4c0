//! Every link in Markdown, and every page that code or scripts name, must lead to a file and a heading.

use super::files::{TextFile, events, pages, root, text_files};
use pulldown_cmark::{Event, Tag, TagEnd};
use std::fs;
use std::path::Path;

/// The anchors that GitHub gives to a page's headings.
fn anchors_in(markdown: &str) -> Vec<String> {
    let (mut anchors, mut heading) = (Vec::new(), String::new());
    for event in events(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let mut plain = heading.to_lowercase().replace(' ', "-");
                plain.retain(|c| c.is_alphanumeric() || "-_".contains(c));
                let (mut anchor, mut repeats) = (plain.clone(), 0);
                while anchors.contains(&anchor) {
                    repeats += 1;
                    anchor = format!("{plain}-{repeats}");
                }
                anchors.push(anchor);
            }
            _ => {}
        }
    }
    anchors
}

/// The targets of a page's links and images, except those on other sites.
fn links_in(markdown: &str) -> Vec<String> {
    let targets = events(markdown).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some(dest_url.into_string())
        }
        _ => None,
    });
    targets.filter(|target| !target.contains("://")).collect()
}

/// The paths of the manual's pages in any text, from the repository's root and with their anchors.
fn pages_named_in(text: &str) -> Vec<&str> {
    let lines = text.lines().filter(|line| line.contains("docs/"));
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"/.-_#".contains(c)));
    // The address of another site begins with two slashes here.
    let local = words.filter(|word| !word.starts_with("//"));
    let paths = local.filter_map(|word| word.find("docs/").map(|at| word[at..].trim_end_matches('.')));
    paths.filter(|path| path.contains(".md")).collect()
}

/// Why a link on `page` is broken, if it is.
fn defect(page: &Path, link: &str) -> Option<&'static str> {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page = root().join(page);
    let target = if path.is_empty() { page } else { page.parent().expect("a folder").join(path) };
    if !target.exists() {
        return Some("no such file");
    }
    if anchor.is_empty() {
        return None;
    }
    let anchors = anchors_in(&fs::read_to_string(target).unwrap_or_default());
    anchors.iter().all(|known| known != anchor).then_some("no such heading")
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let (mut total, mut failures) = (0, Vec::new());
    for TextFile { path, text } in pages() {
        for link in links_in(&text) {
            total += 1;
            failures.extend(defect(&path, &link).map(|why| format!("{}: {link}: {why}", path.display())));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(total >= 500, "only {total} links were found");
}

#[test]
fn every_page_that_code_names_exists() {
    let (mut total, mut failures) = (0, Vec::new());
    for TextFile { path, text } in text_files() {
        for named in pages_named_in(&text) {
            total += usize::from(path.extension().is_none_or(|extension| extension != "md"));
            let found = defect(Path::new("README.md"), named);
            failures.extend(found.map(|why| format!("{}: {named}: {why}", path.display())));
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(total >= 40, "only {total} paths were found outside Markdown");
}

#[test]
fn anchors_links_and_paths_are_recognised() {
    let page = "# With `cache=full`\n[a](b#c) ![d](e) [f](https://example.org)\n\
                ## From 0.1.0\n```\n# [g](h)\n```\n## From 0.1.0\n";
    assert_eq!(anchors_in(page), ["with-cachefull", "from-010", "from-010-1"]);
    assert_eq!(links_in(page), ["b#c", "e"]);
    let script = "cat $root/docs/README.md. (`docs/README.md#use`) docs/ https://example.org/docs/a.md";
    assert_eq!(pages_named_in(script), ["docs/README.md", "docs/README.md#use"]);
}

#[test]
fn broken_links_are_found() {
    let index = Path::new("docs/README.md");
    assert_eq!(defect(index, "../README.md#zabfs"), None);
    assert_eq!(defect(index, "#zabfs"), Some("no such heading"));
    assert_eq!(defect(index, "CHANGELOG.md"), Some("no such file"));
}
