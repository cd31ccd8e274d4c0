//! Lifecycle rules.

use crate::api::time;
use crate::labels;
use protocol::object::key::KEY_BYTES_MAX;
use protocol::object::lifecycle::{DAY_SECONDS, Expiration, Form, Rule};
use s3s::dto::{
    AbortIncompleteMultipartUpload, ExpirationStatus, LifecycleExpiration, LifecycleRule,
    LifecycleRuleAndOperator, LifecycleRuleFilter, Timestamp, TimestampFormat,
};
use s3s::{S3Result, s3_error};
use std::collections::BTreeSet;

/// As in S3.
const RULES_MAX: usize = 1000;

pub(crate) fn parse(rules: Vec<LifecycleRule>) -> S3Result<Vec<Rule>> {
    if !(1..=RULES_MAX).contains(&rules.len()) {
        return Err(s3_error!(MalformedXML, "A bucket has 1 to {RULES_MAX} lifecycle rules."));
    }
    let (mut rules, mut ids) =
        (rules.into_iter().map(parse_rule).collect::<S3Result<Vec<_>>>()?, BTreeSet::new());
    if !rules.iter().all(|rule| rule.id.is_empty() || ids.insert(rule.id.clone())) {
        return Err(s3_error!(InvalidArgument, "Two rules have the same ID."));
    }
    let unused = (1..).map(|number| format!("rule-{number}")).filter(|id| !ids.contains(id));
    rules.iter_mut().filter(|rule| rule.id.is_empty()).zip(unused).for_each(|(rule, id)| rule.id = id);
    Ok(rules)
}

fn parse_rule(given: LifecycleRule) -> S3Result<Rule> {
    if given.transitions.is_some()
        || given.noncurrent_version_transitions.is_some()
        || given.noncurrent_version_expiration.is_some()
    {
        return Err(s3_error!(
            NotImplemented,
            "A rule's only actions are Expiration and AbortIncompleteMultipartUpload."
        ));
    }
    super::check_id(given.id.as_deref())?;
    if given.prefix.is_none() && given.filter.is_none() && given.expiration.is_some() {
        return Err(s3_error!(
            MalformedXML,
            "A rule that deletes needs a Filter; an empty one names all objects."
        ));
    }
    let mut rule = parse_conditions(given.prefix, given.filter)?;
    rule.id = given.id.unwrap_or_default();
    rule.is_enabled = match given.status.as_str() {
        ExpirationStatus::ENABLED => true,
        ExpirationStatus::DISABLED => false,
        _ => return Err(s3_error!(MalformedXML, "A rule's status is Enabled or Disabled.")),
    };
    rule.expiration = given.expiration.map(parse_expiration).transpose()?;
    let upload_days =
        given.abort_incomplete_multipart_upload.map(|abort| abort.days_after_initiation.unwrap_or(0));
    rule.upload_days = upload_days.map(parse_days).transpose()?;
    if rule.expiration.is_none() && rule.upload_days.is_none() {
        return Err(s3_error!(InvalidRequest, "A rule needs an action."));
    }
    if rule.upload_days.is_some()
        && (!rule.tags.is_empty() || rule.larger_than.or(rule.smaller_than).is_some())
    {
        return Err(s3_error!(InvalidRequest, "A rule that aborts uploads filters only by prefix."));
    }
    Ok(rule)
}

fn parse_conditions(prefix: Option<String>, filter: Option<LifecycleRuleFilter>) -> S3Result<Rule> {
    let has_prefix = |prefix: &Option<String>| prefix.as_ref().is_some_and(|prefix| !prefix.is_empty());
    let (form, all) = match filter {
        None => (Form::Rule, LifecycleRuleAndOperator { prefix, ..Default::default() }),
        Some(_) if has_prefix(&prefix) => {
            return Err(s3_error!(MalformedXML, "A rule has a Prefix or a Filter, but not both."));
        }
        Some(LifecycleRuleFilter { and, object_size_greater_than, object_size_less_than, prefix, tag }) => {
            let parts = [
                and.is_some(),
                object_size_greater_than.is_some(),
                object_size_less_than.is_some(),
                has_prefix(&prefix),
                tag.is_some(),
            ];
            if parts.into_iter().filter(|is_given| *is_given).count() > 1 {
                return Err(s3_error!(MalformedXML, "Several conditions of a Filter belong into an And."));
            }
            let one = LifecycleRuleAndOperator {
                object_size_greater_than,
                object_size_less_than,
                prefix,
                tags: tag.map(|tag| vec![tag]),
            };
            and.map_or((Form::Filter, one), |all| (Form::And, all))
        }
    };
    if form == Form::And && all == LifecycleRuleAndOperator::default() {
        return Err(s3_error!(MalformedXML, "An And needs a condition."));
    }
    let size = |bound: Option<i64>| {
        bound
            .map(u64::try_from)
            .transpose()
            .map_err(|_| s3_error!(InvalidArgument, "A size cannot be negative."))
    };
    let mut rule = Rule {
        form,
        prefix: all.prefix,
        tags: labels::pairs(all.tags.unwrap_or_default()),
        ..Rule::default()
    };
    labels::check_tags(rule.tags.clone())?;
    (rule.larger_than, rule.smaller_than) =
        (size(all.object_size_greater_than)?, size(all.object_size_less_than)?);
    if rule.larger_than.zip(rule.smaller_than).is_some_and(|(lower, upper)| lower >= upper) {
        return Err(s3_error!(InvalidArgument, "ObjectSizeGreaterThan must be below ObjectSizeLessThan."));
    }
    if rule.prefix.as_ref().is_some_and(|prefix| prefix.len() > KEY_BYTES_MAX) {
        return Err(s3_error!(InvalidArgument, "A prefix has at most {KEY_BYTES_MAX} bytes."));
    }
    Ok(rule)
}

fn parse_days(days: i32) -> S3Result<u32> {
    u32::try_from(days)
        .ok()
        .filter(|days| *days > 0)
        .ok_or_else(|| s3_error!(InvalidArgument, "A number of days is at least 1."))
}

fn parse_expiration(given: LifecycleExpiration) -> S3Result<Expiration> {
    match (given.days, given.date, given.expired_object_delete_marker) {
        (Some(days), None, None | Some(false)) => parse_days(days).map(Expiration::Days),
        (None, Some(date), None | Some(false)) => midnight(&date)
            .map(Expiration::Date)
            .ok_or_else(|| s3_error!(InvalidArgument, "A Date is at midnight UTC, and after 1970.")),
        (None, None, Some(flag)) => Ok(Expiration::DeleteMarkers(flag)),
        _ => {
            Err(s3_error!(MalformedXML, "An Expiration has one of Days, Date and ExpiredObjectDeleteMarker."))
        }
    }
}

/// The zero value of a client's type for times must not expire everything.
fn midnight(date: &Timestamp) -> Option<i64> {
    let mut text = Vec::new();
    date.format(TimestampFormat::EpochSeconds, &mut text).ok()?;
    let seconds: f64 = str::from_utf8(&text).ok()?.parse().ok()?;
    Some(seconds.round() as i64).filter(|seconds| *seconds > 0 && seconds % i64::from(DAY_SECONDS) == 0)
}

pub(crate) fn show(rule: Rule) -> LifecycleRule {
    let [object_size_greater_than, object_size_less_than] =
        [rule.larger_than, rule.smaller_than].map(|size| Some(size? as i64));
    let (prefix, mut tags) = (rule.prefix, labels::tag_set(rule.tags));
    let (prefix, filter) = match rule.form {
        Form::Rule => (prefix, None),
        Form::Filter => (
            None,
            Some(LifecycleRuleFilter {
                and: None,
                object_size_greater_than,
                object_size_less_than,
                prefix,
                tag: tags.pop(),
            }),
        ),
        _ => {
            let and = Some(LifecycleRuleAndOperator {
                object_size_greater_than,
                object_size_less_than,
                prefix,
                tags: Some(tags),
            });
            (None, Some(LifecycleRuleFilter { and, ..Default::default() }))
        }
    };
    let mut expiration = LifecycleExpiration::default();
    match rule.expiration {
        Some(Expiration::Days(days)) => expiration.days = Some(days as i32),
        Some(Expiration::Date(seconds)) => {
            expiration.date = Some(time(protocol::Timestamp { seconds, nanoseconds: 0 }))
        }
        Some(Expiration::DeleteMarkers(flag)) => expiration.expired_object_delete_marker = Some(flag),
        _ => {}
    }
    let abort = |days| AbortIncompleteMultipartUpload { days_after_initiation: Some(days as i32) };
    LifecycleRule {
        abort_incomplete_multipart_upload: rule.upload_days.map(abort),
        expiration: rule.expiration.map(|_| expiration),
        filter,
        id: Some(rule.id),
        noncurrent_version_expiration: None,
        noncurrent_version_transitions: None,
        prefix,
        status: ExpirationStatus::from_static(if rule.is_enabled {
            ExpirationStatus::ENABLED
        } else {
            ExpirationStatus::DISABLED
        }),
        transitions: None,
    }
}
