//! The policy of a form: what its signer allows the fields to be. Pure.

use super::Fields;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use s3s::dto::{Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result, s3_error};
use serde::Deserialize;
use serde_json::Value;
use std::ops::RangeInclusive;
use std::time::SystemTime;

/// Fields that need no condition.
const FREE: [&str; 4] = ["awsaccesskeyid", "signature", "x-amz-signature", "policy"];
const FREE_PREFIXES: [&str; 2] = ["x-ignore-", "x-amz-checksum-"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    expiration: String,
    conditions: Vec<Value>,
}

struct Condition {
    field: String,
    value: String,
    is_prefix: bool,
}

pub(super) struct Policy {
    expiration: Timestamp,
    conditions: Vec<Condition>,
    pub(super) lengths: RangeInclusive<u64>,
}

fn invalid(why: impl std::fmt::Display) -> S3Error {
    s3_error!(
        InvalidPolicyDocument,
        "The form's policy is invalid: {}.",
        protocol::text::escape(&why.to_string())
    )
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned).or(value.as_number().map(ToString::to_string))
}

impl Policy {
    pub(super) fn parse(encoded: &str) -> S3Result<Self> {
        let json = STANDARD
            .decode(encoded.split_ascii_whitespace().collect::<String>())
            .map_err(|_| invalid("it is no Base64"))?;
        let Document { expiration, conditions } = serde_json::from_slice(&json).map_err(invalid)?;
        let expiration = Timestamp::parse(TimestampFormat::DateTime, &expiration)
            .ok()
            .filter(|_| expiration.contains('T'));
        let expiration =
            expiration.ok_or_else(|| invalid("its expiration is no time like 2030-01-31T12:00:00Z"))?;
        let mut policy = Self { expiration, conditions: Vec::new(), lengths: 0..=u64::MAX };
        for condition in conditions {
            policy.add(&condition).ok_or_else(|| invalid(format!("{condition} is no condition")))?;
        }
        Ok(policy)
    }

    fn add(&mut self, condition: &Value) -> Option<()> {
        let mut push = |field: &str, value, is_prefix| {
            text(value).map(|value| {
                self.conditions.push(Condition { field: field.to_ascii_lowercase(), value, is_prefix })
            })
        };
        if let Some(exact) = condition.as_object().filter(|exact| !exact.is_empty()) {
            return exact.iter().try_for_each(|(field, value)| push(field, value, false));
        }
        let [operator, first, second] = &condition.as_array()?[..] else { return None };
        match operator.as_str()?.to_ascii_lowercase().as_str() {
            operator @ ("eq" | "starts-with") => {
                push(first.as_str()?.strip_prefix('$')?, second, operator != "eq")
            }
            "content-length-range" => {
                let (least, most): (u64, u64) = (text(first)?.parse().ok()?, text(second)?.parse().ok()?);
                self.lengths = least.max(*self.lengths.start())..=most.min(*self.lengths.end());
                (least <= most).then_some(())
            }
            _ => None,
        }
    }

    /// `given_key` is the key before the file's name was put in, which a condition may name too.
    pub(super) fn check(&self, fields: &Fields, given_key: &str, now: SystemTime) -> S3Result {
        if self.expiration <= now.into() {
            return Err(s3_error!(AccessDenied, "The form's policy has expired."));
        }
        for Condition { field, value, is_prefix } in &self.conditions {
            let found = fields.get(field).map_or("", String::as_str);
            let holds = match (is_prefix, field.as_str()) {
                // Browsers take the last of several types.
                (true, "content-type") => found.split(',').all(|one| one.trim_start().starts_with(value)),
                (true, _) => found.starts_with(value),
                (false, _) => found == value || (field == "key" && given_key == value),
            };
            if !holds {
                return Err(s3_error!(
                    AccessDenied,
                    "The field {field:?} does not meet a condition of the form's policy."
                ));
            }
        }
        let is_free =
            |name: &str| FREE.contains(&name) || FREE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        match fields
            .keys()
            .find(|name| !is_free(name) && self.conditions.iter().all(|own| own.field != **name))
        {
            Some(name) => Err(s3_error!(AccessDenied, "The form's policy has no condition for {name:?}.")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(conditions: &str, fields: &[(&str, &str)]) -> String {
        let json = format!(r#"{{"expiration": "2030-01-01T00:00:00.000Z", "conditions": [{conditions}]}}"#);
        let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let checked = Policy::parse(&STANDARD.encode(json))
            .and_then(|policy| policy.check(&fields, "?", SystemTime::UNIX_EPOCH));
        checked.err().map_or(String::new(), |error| error.code().as_str().to_owned())
    }

    #[test]
    fn every_field_meets_a_condition() {
        let image = r#"["StArTs-WiTh", "$Content-Type", "image/"]"#;
        assert_eq!(code(image, &[("content-type", "image/png"), ("x-ignore-a", "")]), "");
        assert_eq!(code(image, &[("content-type", "image/png,text/html")]), "AccessDenied");
        assert_eq!(code(image, &[("content-type", "image/png"), ("bucket", "b")]), "AccessDenied");
        assert_eq!(code(image, &[]), "AccessDenied");
        for condition in [
            "{}",
            r#"["content-length-range", 0]"#,
            r#"["content-length-range", -1, 0]"#,
            r#"["ne", "$a", ""]"#,
        ] {
            assert_eq!(code(condition, &[]), "InvalidPolicyDocument", "{condition}");
        }
    }
}
