//! Bucket policies. The only ones that are supported let everyone read.

use protocol::object::settings::Policy;
use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::{Value, json};

/// As in S3.
const DOCUMENT_BYTES_MAX: usize = 20 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Document<Statements> {
    version: Option<String>,
    #[serde(rename = "Id", alias = "ID")]
    _id: Option<String>,
    statement: Statements,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Statement {
    #[serde(rename = "Sid")]
    _sid: Option<String>,
    effect: Effect,
    principal: Value,
    action: Value,
    resource: Value,
    condition: Option<Value>,
}

#[derive(Deserialize, PartialEq, Eq)]
enum Effect {
    Allow,
    Deny,
}

fn malformed(why: impl std::fmt::Display) -> S3Error {
    s3_error!(
        MalformedPolicy,
        "The policy is malformed or not supported: {}.",
        protocol::text::escape(&why.to_string())
    )
}

fn unsupported(what: &str) -> S3Error {
    s3_error!(
        NotImplemented,
        "{what} is not supported. A policy allows the principal * the actions s3:GetObject, s3:ListBucket and s3:GetBucketLocation."
    )
}

/// One text, or a list of some.
fn texts(value: &Value) -> S3Result<Vec<&str>> {
    let all: Option<Vec<_>> = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
        .iter()
        .map(Value::as_str)
        .collect();
    all.filter(|all| !all.is_empty()).ok_or_else(|| malformed("a text or a list of texts is missing"))
}

fn pattern(text: &str, may_be_prefix: bool) -> S3Result<String> {
    let fixed = text.strip_suffix('*').filter(|_| may_be_prefix).unwrap_or(text);
    if fixed.contains(['*', '?']) || fixed.contains("${") {
        return Err(unsupported("A variable, or another wildcard than a final *,"));
    }
    Ok(text.to_owned())
}

pub(crate) fn parse(text: &str, bucket: &str) -> S3Result<Policy> {
    if text.len() > DOCUMENT_BYTES_MAX {
        return Err(malformed(format!("it has more than {DOCUMENT_BYTES_MAX} bytes")));
    }
    let text = text.trim_start_matches('\u{feff}');
    let outline: Document<Value> = serde_json::from_str(text).map_err(malformed)?;
    // From the text again, because a `Value` hides a field that is given twice.
    let statements: Vec<Statement> = match outline.statement.is_array() {
        true => serde_json::from_str::<Document<_>>(text).map_err(malformed)?.statement,
        false => vec![serde_json::from_str::<Document<_>>(text).map_err(malformed)?.statement],
    };
    if statements.is_empty()
        || outline.version.is_some_and(|version| !["2012-10-17", "2008-10-17"].contains(&&*version))
    {
        return Err(malformed("it needs a statement, and its version is 2012-10-17"));
    }
    let mut policy = Policy::default();
    text.clone_into(&mut policy.document);
    statements.iter().try_for_each(|statement| statement.add_to(&mut policy, bucket)).map(|()| policy)
}

impl Statement {
    fn add_to(&self, policy: &mut Policy, bucket: &str) -> S3Result {
        if self.effect != Effect::Allow {
            return Err(unsupported("Deny"));
        }
        if ![json!("*"), json!({"AWS": "*"}), json!({"AWS": ["*"]})].contains(&self.principal) {
            return Err(unsupported("This principal"));
        }
        let (own, mut keys, mut has_bucket) = (format!("arn:aws:s3:::{bucket}"), Vec::new(), false);
        for resource in texts(&self.resource)? {
            match resource.strip_prefix(&own) {
                Some("") => has_bucket = true,
                Some(rest) if rest.starts_with('/') => keys.push(pattern(&rest[1..], true)?),
                _ => {
                    return Err(malformed(format!(
                        "each resource is {own}, or begins with that and a slash"
                    )));
                }
            }
        }
        let prefixes = self.prefixes()?;
        for action in texts(&self.action)? {
            match (action.to_ascii_lowercase().as_str(), &prefixes) {
                ("s3:getobject", None) if !keys.is_empty() => policy.keys.extend_from_slice(&keys),
                ("s3:getbucketlocation", None) if has_bucket => policy.shows_location = true,
                ("s3:listbucket", _) if has_bucket => {
                    policy.listings.extend(prefixes.clone().unwrap_or(vec!["*".into()]))
                }
                ("s3:getobject" | "s3:getbucketlocation" | "s3:listbucket", _) => {
                    return Err(malformed(format!(
                        "{action} does not apply to its statement's resources and condition"
                    )));
                }
                _ => return Err(unsupported(&format!("The action {action:?}"))),
            }
        }
        Ok(())
    }

    /// The patterns of its condition on `s3:prefix`.
    fn prefixes(&self) -> S3Result<Option<Vec<String>>> {
        fn only(value: &Value) -> Option<(&str, &Value)> {
            value
                .as_object()
                .filter(|all| all.len() == 1)?
                .iter()
                .next()
                .map(|(name, value)| (name.as_str(), value))
        }
        let Some(condition) = self.condition.as_ref().filter(|condition| **condition != json!({})) else {
            return Ok(None);
        };
        match only(condition).and_then(|(operator, operands)| Some((operator, only(operands)?))) {
            Some((operator @ ("StringEquals" | "StringLike"), ("s3:prefix", values))) => texts(values)?
                .into_iter()
                .map(|text| pattern(text, operator == "StringLike").map(Some))
                .collect(),
            _ => Err(unsupported("Another condition than one on s3:prefix")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = r#"{"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/p/*"}"#;

    #[test]
    fn a_policy_that_says_more_than_is_understood_is_refused_whole() {
        let with = |second: &str| parse(&format!(r#"{{"Statement": [{GET}, {second}]}}"#), "b");
        let policy = with(&GET.replace("p/*", "one")).expect("it is supported");
        assert_eq!(["p/a", "one", "one2", "p"].map(|key| policy.allows_get(key)), [true, true, false, false]);
        assert!(!policy.allows_list("p/") && !policy.shows_location);
        for (old, new) in [
            ("Allow", "Deny"),
            ("{", r#"{"Effect": "Deny", "#),
            ("{", r#"{"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}, "#),
            ("{", r#"{"Condition": {"StringLike": {"s3:prefix": "a*"}}, "#),
            ("Resource", "NotResource"),
            (r#""*""#, r#"{"AWS": "arn:aws:iam::1:root"}"#),
            ("GetObject", "*"),
            ("GetObject", "ListBucket"),
            (":b/", ":b2/"),
            ("p/*", "*.jpg"),
            ("p/*", "${aws:username}/*"),
        ] {
            assert!(with(&GET.replace(old, new)).is_err(), "{new}");
        }
    }
}
