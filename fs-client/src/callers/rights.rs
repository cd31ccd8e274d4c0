//! The groups and capabilities of a caller, which a FUSE request does not name.

use super::caller::{Caller, status_field};

/// Whether the thread has `CAP_SYS_ADMIN` in this process's user namespace; `None` if it cannot be seen.
pub(crate) fn is_administrator(thread: u32) -> Option<bool> {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    has_capability(thread, CAP_SYS_ADMIN)
}

/// Likewise for `CAP_FSETID`, with which a write leaves setuid and setgid alone.
pub(crate) fn keeps_set_id(thread: u32) -> Option<bool> {
    const CAP_FSETID: u64 = 1 << 4;
    has_capability(thread, CAP_FSETID)
}

/// Likewise for `CAP_LINUX_IMMUTABLE`, and `None` as for [`rights_of`].
pub(crate) fn may_change_flags(thread: u32, uid: u32) -> Option<bool> {
    const CAP_LINUX_IMMUTABLE: u64 = 1 << 9;
    rights_of(thread, uid, uid).and_then(|_| has_capability(thread, CAP_LINUX_IMMUTABLE))
}

fn has_capability(thread: u32, capability: u64) -> Option<bool> {
    let effective = u64::from_str_radix(&status_field(thread, "CapEff:")?, 16).ok()?;
    // Readable by everyone, unlike the link to the namespace itself.
    let users = |pid| Caller::of(pid).read("uid_map");
    Some(effective & capability != 0 && users(thread) == users(std::process::id()))
}

/// What a FUSE request does not say about its caller.
pub(crate) struct Rights {
    pub(crate) groups: Vec<u32>,
    pub(crate) capabilities: u64,
    /// It is in another user namespace, so its capabilities depend on the owner.
    pub(crate) is_confined: bool,
}

/// Those of a thread for a file of `owner`. `None` if it cannot be seen, or acts as another user than `uid`, as below overlayfs.
pub(crate) fn rights_of(thread: u32, uid: u32, owner: u32) -> Option<Rights> {
    let numbers = |text: &str| -> Vec<u32> { text.split_whitespace().flat_map(str::parse).collect() };
    let field = |name| status_field(thread, name);
    numbers(&field("Uid:")?).last().filter(|shown| **shown == uid)?;
    // Capabilities in another user namespace count only for the users that it maps.
    let users = |pid| Caller::of(pid).read("uid_map").unwrap_or_default();
    let has_owner =
        |line: &str| matches!(numbers(line)[..], [_, first, count] if owner.wrapping_sub(first) < count);
    let mapped = users(thread);
    let is_confined = mapped != users(std::process::id());
    let is_mapped = !is_confined || mapped.lines().any(has_owner);
    let capabilities = if is_mapped { u64::from_str_radix(&field("CapEff:")?, 16).ok()? } else { 0 };
    Some(Rights { groups: numbers(&field("Groups:")?), capabilities, is_confined })
}
