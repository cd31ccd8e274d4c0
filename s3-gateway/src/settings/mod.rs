//! A bucket's [settings](protocol::object::settings) as S3 writes them. Each is taken whole, or refused. Pure.

pub(crate) mod cors;
pub(crate) mod lifecycle;
pub(crate) mod policy;

/// Longest id of a rule, as in S3.
const ID_CHARS_MAX: usize = 255;

fn check_id(id: Option<&str>) -> s3s::S3Result {
    if id.is_some_and(|id| id.chars().count() > ID_CHARS_MAX || id.contains(char::is_control)) {
        return Err(s3s::s3_error!(
            InvalidArgument,
            "A rule's ID has at most {ID_CHARS_MAX} characters, and no control characters."
        ));
    }
    Ok(())
}
