//! ACLs, inode flags and ranges: the rules that the leader, the data servers and the mount share.

use protocol::Errno;
use protocol::inode_flags::Flags;
use protocol::meta::{SetAttr, SetTime};
use protocol::posix_acl::{Acl, ENTRIES_MAX};
use protocol::ranges::Stored;

const ANY: u32 = u32::MAX;
/// `u::rwx,u:7:rw-,g::r-x,m::r--,o::r-x`
const EXTENDED: [(u16, u16, u32); 5] = [(1, 7, ANY), (2, 6, 7), (4, 5, ANY), (0x10, 4, ANY), (0x20, 5, ANY)];

fn value(entries: &[(u16, u16, u32)]) -> Vec<u8> {
    let entry = |(tag, permissions, id): &(u16, u16, u32)| {
        [&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat()
    };
    2_u32.to_le_bytes().into_iter().chain(entries.iter().flat_map(entry)).collect()
}

#[test]
fn the_mask_stands_for_the_group_in_the_mode() {
    let acl = Acl::decode(&value(&EXTENDED)).expect("it is valid");
    assert_eq!((acl.mode(), acl.is_minimal(), acl.encode()), (0o745, false, value(&EXTENDED)));
    let changed = [(1, 6, ANY), (2, 6, 7), (4, 5, ANY), (0x10, 2, ANY), (0x20, 0, ANY)];
    assert_eq!(acl.with_mode(0o4620).encode(), value(&changed));
    let minimal = Acl::decode(&value(&[EXTENDED[0], EXTENDED[2], EXTENDED[4]])).expect("it is valid");
    assert_eq!((minimal.mode(), minimal.is_minimal()), (0o755, true));
}

#[test]
fn grants_are_limited_by_the_mask() {
    let acl = Acl::decode(&value(&EXTENDED)).expect("it is valid");
    assert_eq!(acl.common_permissions(), 4);
    assert!(!acl.grants_without_root(0, 6));
    let open = acl.with_mode(0o770);
    assert!(open.grants_without_root(0, 6));
    assert!(!open.grants_without_root(0, 5) && open.grants_without_root(9, 5));
}

#[test]
fn invalid_acls_are_refused() {
    let [owner, user, group, mask, others] = EXTENDED;
    let invalid = [
        Vec::new(),
        value(&[]),
        value(&EXTENDED)[..43].to_vec(),
        value(&[owner, user, group, others]),
        value(&[owner, group, user, mask, others]),
        value(&[owner, owner, group, mask, others]),
        value(&[owner, (2, 8, 7), group, mask, others]),
        value(&[owner, (2, 6, ANY), group, mask, others]),
        value(&[owner, (3, 6, 7), group, mask, others]),
    ];
    for value in invalid {
        assert_eq!(Acl::decode(&value), Err(Errno::EINVAL), "{value:?}");
    }
    assert_eq!(Acl::decode(&value(&[user; ENTRIES_MAX + 1])), Err(Errno::E2BIG));
}

#[test]
fn append_only_allows_touching_and_immutable_nothing() {
    let touch = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
    assert_eq!(Flags::APPEND_ONLY.check_setattr(&touch), Ok(()));
    assert_eq!(Flags::IMMUTABLE.check_setattr(&touch), Err(Errno::EPERM));
    assert_eq!(Flags::APPEND_ONLY.check_setattr(&SetAttr { size: Some(0), ..touch }), Err(Errno::EPERM));
    assert_eq!(Flags::from_bits(0x40), Err(Errno::EOPNOTSUPP));
    assert_eq!(Flags::decode(&[0x10]), Err(Errno::EINVAL));
}

#[test]
fn groups_are_merged_as_far_as_all_are_complete() {
    let groups = vec![
        Stored { spans: vec![0..4, 20..24, 40..44], until: 100 },
        Stored { spans: vec![4..8, 12..16], until: 22 },
    ];
    let merged = Stored::merge(groups, 100);
    assert_eq!(merged, Stored { spans: vec![0..8, 12..16, 20..22], until: 22 });
    assert_eq!(merged.clone().limited(10), Stored { spans: vec![0..8, 12..14], until: 14 });
    assert_eq!(merged.clone().limited(99), merged);
    assert_eq!(Stored { spans: vec![0..1, 3..4, 9..10], until: 10 }.bridged(2).spans, [0..4, 9..10]);
}
