//! Every `zabfs` command line in README.md and docs/ must parse.
//!
//! The manual's notation: `[...]` is optional, `a|b` gives alternatives, upper-case words and shell variables are
//! placeholders, `…` stands for omitted arguments, and two spaces or `#` start a remark. Inline code may name a command
//! without its required arguments.

mod files;
mod length;
mod links;

use crate::Cli;
use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use pulldown_cmark::{Event, Tag, TagEnd};

/// Tried in turn for a placeholder that the parser rejects.
const SAMPLE_VALUES: [&str; 9] =
    ["1", "2", "127.0.0.1:7101", "127.0.0.1", "client", "1.1", "1:1", "on", "set"];

/// Programs and shell words that run the command after them.
const PREFIXES: [&str; 11] = ["$", "sudo", "exec", "time", "nohup", "env", "if", "until", "while", "do", "!"];

/// A line of a code block, or a span of inline code.
struct Code {
    text: String,
    inline: bool,
}

fn code_in(markdown: &str) -> Vec<Code> {
    let mut found = Vec::new();
    let mut block = None;
    for event in files::events(markdown) {
        match event {
            Event::Code(text) => found.push(Code { text: text.into_string(), inline: true }),
            Event::Start(Tag::CodeBlock(_)) => block = Some(String::new()),
            Event::Text(text) => block.iter_mut().for_each(|block| block.push_str(&text)),
            Event::End(TagEnd::CodeBlock) => {
                let block = block.take().unwrap_or_default();
                let joined = block.split("\\\n").map(str::trim).collect::<Vec<_>>().join(" ");
                found.extend(joined.lines().map(|line| Code { text: line.to_owned(), inline: false }));
            }
            _ => {}
        }
    }
    found
}

/// The arguments of each call of `zabfs` in a line of shell.
fn calls_in(line: &str) -> Vec<Vec<String>> {
    let line = line.trim().split("  ").next().unwrap_or_default().replace("$(", " ; ").replace(')', " ; ");
    let line = line.replace("; ", " ; ");
    let words = shlex::split(&line).unwrap_or_else(|| line.split_whitespace().map(str::to_owned).collect());
    let is_program = |word: &str| {
        word == "zabfs"
            || ["./zabfs", "bin/zabfs", "release/zabfs", "debug/zabfs"].iter().any(|end| word.ends_with(end))
    };
    let commands = words.split(|word| ["|", "||", "&&", "&", ";"].contains(&word.as_str()));
    let calls = commands.filter_map(|command| {
        let is_prefix =
            |word: &&String| PREFIXES.contains(&word.as_str()) || word.contains('=') && !is_program(word);
        let mut words = command.iter().skip_while(is_prefix);
        words.next().filter(|word| is_program(word))?;
        let is_redirection = |word: &&String| word.trim_start_matches(['1', '2']).starts_with(['>', '<']);
        let arguments: Vec<String> = words.take_while(|word| !is_redirection(word)).cloned().collect();
        // "zabfs 0.1.0" is the output of --version.
        (!arguments.first()?.starts_with(|c: char| c.is_ascii_digit())).then_some(arguments)
    });
    calls.collect()
}

/// The command without its optional parts, and with each of them alone; each with every alternative.
fn variants(arguments: &[String]) -> Vec<Vec<String>> {
    let (mut words, mut groups, mut depth) = (Vec::new(), 0, 0);
    for argument in arguments {
        let word = argument.trim_end_matches('…').trim_end_matches("...");
        // An IPv6 address is no optional part.
        let has_brackets = !word.contains("]:");
        if has_brackets && word.starts_with('[') {
            groups += usize::from(depth == 0);
            depth += 1;
        }
        let bare = if has_brackets { word.trim_matches(['[', ']', '…']) } else { word };
        words.push((if depth > 0 { groups } else { 0 }, bare));
        if has_brackets && word.ends_with(']') && depth > 0 {
            depth -= 1;
        }
    }
    let with_group = |chosen| {
        let kept = words.iter().filter(|(group, word)| [0, chosen].contains(group) && !word.is_empty());
        kept.fold(vec![Vec::new()], |lines: Vec<Vec<String>>, (_, word)| {
            let extend = |line| word.split('|').map(move |choice| [line, &[choice.to_owned()][..]].concat());
            lines.iter().map(Vec::as_slice).flat_map(extend).collect()
        })
    };
    (0..=groups).flat_map(with_group).collect()
}

fn is_placeholder(word: &str) -> bool {
    word.contains('$')
        || word.contains(char::is_uppercase)
            && !word.contains(char::is_lowercase)
            && !word.starts_with(char::is_numeric)
}

/// Parses the arguments, with a sample value in place of each placeholder that needs one.
fn parse(arguments: &[String], may_be_partial: bool) -> Result<(), clap::Error> {
    let line = std::iter::once("zabfs").chain(arguments.iter().map(String::as_str));
    let Err(error) = Cli::command().try_get_matches_from(line) else { return Ok(()) };
    let rejected = error.get(ContextKind::InvalidValue).or(error.get(ContextKind::InvalidSubcommand));
    let rejected = rejected.map(ContextValue::to_string).unwrap_or_default();
    let is_acceptable = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => may_be_partial,
        // A flag that is named without its value.
        ErrorKind::InvalidValue if rejected.is_empty() => may_be_partial,
        ErrorKind::InvalidSubcommand => is_placeholder(&rejected),
        ErrorKind::InvalidValue | ErrorKind::ValueValidation if is_placeholder(&rejected) => {
            let choices = match error.get(ContextKind::ValidValue) {
                Some(ContextValue::Strings(choices)) => choices.iter().map(String::as_str).collect(),
                _ => SAMPLE_VALUES.to_vec(),
            };
            let mut places = (0..arguments.len()).filter(|at| arguments[*at] == rejected);
            places.any(|at| {
                choices.iter().any(|choice| {
                    let mut filled = arguments.to_vec();
                    filled[at] = (*choice).to_owned();
                    parse(&filled, may_be_partial).is_ok()
                })
            })
        }
        _ => false,
    };
    if is_acceptable { Ok(()) } else { Err(error) }
}

/// The words that lead to each subcommand that has this long flag.
fn commands_with(flag: &str, command: &clap::Command) -> Vec<Vec<String>> {
    let has_it = command.get_arguments().any(|argument| argument.get_long() == Some(flag));
    let below = command.get_subcommands().flat_map(|subcommand| {
        let paths = commands_with(flag, subcommand).into_iter();
        paths.map(|path| [vec![subcommand.get_name().to_owned()], path].concat())
    });
    has_it.then(Vec::new).into_iter().chain(below).collect()
}

/// How many command lines a page shows, and a message for each that does not parse.
fn check(markdown: &str) -> (usize, Vec<String>) {
    let (mut count, mut failures) = (0, Vec::new());
    let mut report = |text: &str, error: clap::Error| {
        failures.push(format!("`{text}`: {}", error.to_string().lines().next().unwrap_or_default()));
    };
    for Code { text, inline } in code_in(markdown) {
        let may_be_partial = inline || text.contains('…') || text.contains("...");
        for call in calls_in(&text) {
            count += 1;
            if let Some(error) = variants(&call).iter().find_map(|line| parse(line, may_be_partial).err()) {
                report(&text, error);
            }
        }
        // `--flag value` on its own must suit one of the commands that have the flag, if any does.
        let words: Vec<String> = text.split(' ').map(str::to_owned).collect();
        if let [flag, value] = &words[..]
            && let Some(flag) = flag.strip_prefix("--").filter(|_| inline && !value.starts_with('-'))
        {
            let results = commands_with(flag, &Cli::command()).into_iter().map(|path| {
                variants(&[path, words.clone()].concat()).iter().try_for_each(|line| parse(line, true))
            });
            if let Some(Err(error)) = results.reduce(Result::or) {
                report(&text, error);
            }
        }
    }
    (count, failures)
}

#[test]
fn every_command_line_in_the_manual_parses() {
    let (mut total, mut failures) = (0, Vec::new());
    for page in files::manual() {
        let (count, failed) = check(&page.text);
        total += count;
        failures.extend(failed.iter().map(|failure| format!("{}: {failure}", page.path.display())));
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    assert!(total >= 300, "only {total} command lines were found");
}

#[test]
fn the_notation_of_the_manual_is_understood() {
    let page = "```sh\n$ sudo ZABFS_DIR=/d zabfs data drain ID \\\n    [--timeout S]   a remark\n\
                n=$(target/release/zabfs status --json | jq .leader) # zabfs nonsense\n\
                /etc/zabfs /mnt fuse.zabfs defaults 0 0\n```\n\n\
                | a |\n|---|\n| `zabfs data balance --auto on\\|off` or `zabfs pool set`, with `--days 30` |\n";
    assert_eq!(check(page), (4, Vec::new()));
}

#[test]
fn wrong_command_lines_are_found() {
    for page in [
        "`zabfs stauts`",
        "`zabfs status [--jsno]`",
        "`zabfs data drain ID --timeout soon`",
        "`zabfs data balance --auto on|maybe`",
        "`--days never`",
        "```\nzabfs pool set\n```",
        "    true && zabfs fsck \\\n      --fix",
    ] {
        assert_eq!(check(page).1.len(), 1, "{page}");
    }
}
