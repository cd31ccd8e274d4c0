//! An access key's id and secret, as people paste or save them. Pure.

use anyhow::{Context as _, bail, ensure};
use std::io::Read;

const INPUT_BYTES_MAX: u64 = 64 << 10;
const ID_NAME: &str = "aws_access_key_id";
const SECRET_NAME: &str = "aws_secret_access_key";

/// Reads an environment file, one profile of a credentials file, or just the two words. No error shows the input.
pub(super) fn read(input: impl Read) -> anyhow::Result<(String, String)> {
    let mut bytes = Vec::new();
    input.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes).context("cannot read standard input")?;
    ensure!(bytes.len() as u64 <= INPUT_BYTES_MAX, "standard input has more than {INPUT_BYTES_MAX} bytes");
    let text = protocol::text::decode(&bytes).context("standard input is no text")?;
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let values = |name| lines.iter().filter_map(|line| value_of(line, name)).collect::<Vec<_>>();
    let (ids, secrets, words) =
        (values(ID_NAME), values(SECRET_NAME), Vec::from_iter(text.split_whitespace()));
    match (&ids[..], &secrets[..], &words[..]) {
        ([id], [secret], _)
            if [id, secret].iter().any(|text| text.starts_with("${") || text.starts_with("$(")) =>
        {
            bail!("the key refers to a variable or a command; give its value")
        }
        ([id], [secret], _) => Ok(((*id).to_owned(), (*secret).to_owned())),
        ([], [], [id, secret]) if !id.contains('=') => Ok(((*id).to_owned(), (*secret).to_owned())),
        _ => bail!(
            "standard input must have one key: the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=…, or just the id and the secret"
        ),
    }
}

fn value_of<'a>(line: &'a str, wanted: &str) -> Option<&'a str> {
    let (name, value) = line.trim_start_matches("export ").split_once(['=', ':'])?;
    let value = value.trim();
    let quoted =
        ['"', '\''].into_iter().find_map(|quote| Some(value.strip_prefix(quote)?.split_once(quote)?.0));
    let plain = value.split_once(" #").map_or(value, |(plain, _)| plain.trim_end());
    name.trim().eq_ignore_ascii_case(wanted).then_some(quoted.unwrap_or(plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_key_is_read_in_each_usual_form() {
        for text in [
            "id\ns/+=",
            " id  s/+= \n\n",
            "\u{feff}AWS_ACCESS_KEY_ID=id # old\r\nOTHER=1\r\nexport AWS_SECRET_ACCESS_KEY='s/+='\r\n",
            "[default]\naws_secret_access_key = s/+=\naws_access_key_id = id\n",
        ] {
            assert_eq!(read(text.as_bytes()).ok(), Some(("id".into(), "s/+=".into())), "{text:?}");
        }
        for text in [
            "",
            "id",
            "a b c",
            "AWS_ACCESS_KEY_ID=i\nAWS_SECRET_ACCESS_KEY=${SECRET}",
            "USER=id\nPASSWORD=s",
            &"AWS_ACCESS_KEY_ID=i\nAWS_SECRET_ACCESS_KEY=s\n".repeat(2),
        ] {
            assert!(read(text.as_bytes()).is_err(), "{text:?}");
        }
    }
}
