use super::*;
use crate::step::{Label, Node};
use crate::stream::{Reader, Writer};
use bytes::Bytes;
use protocol::identity::ClusterId;
use protocol::{EntryName, InodeId, Timestamp};

fn label(id: u64) -> Label {
    let name = EntryName::new(format!("s{id}")).unwrap();
    Label { cluster: ClusterId([7; 16]), directory: InodeId(2), id, time: Timestamp::default(), name }
}

fn path(text: &str) -> TreePath {
    TreePath(
        text.split('/').filter(|name| !name.is_empty()).map(|name| EntryName::new(name).unwrap()).collect(),
    )
}

fn attributes(mode: u32) -> Step {
    let (uid, gid, time) =
        (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw(), Timestamp::default());
    Step::Attributes(Attributes { uid, gid, mode, atime: time, mtime: time, xattrs: Vec::new() })
}

fn write(text: &'static str) -> Step {
    Step::Write { offset: 0, bytes: Bytes::from_static(text.as_bytes()) }
}

fn steps(items: Vec<(Phase, &str, Vec<Step>)>) -> Vec<Step> {
    let items = (0..).zip(items.into_iter().chain([(Phase::Finish, "", vec![attributes(0o755)])]));
    let steps = |(item, (phase, at, steps)): (u64, (Phase, &str, Vec<Step>))| {
        [Step::Item(Position::new(phase, if phase == Phase::Finish { 0 } else { item }), path(at))]
            .into_iter()
            .chain(steps)
    };
    items.flat_map(steps).collect()
}

fn first() -> (Transfer, Vec<Step>) {
    let file = |text| vec![Step::Make(Node::File), write(text), attributes(0o444)];
    let directory = || vec![Step::Make(Node::Directory)];
    let items = [("a", directory()), ("a/b", directory()), ("a/b/f", file("one")), ("a/g", file("two"))];
    (Transfer { from: None, to: label(1) }, steps(items.map(|(at, steps)| (Phase::Add, at, steps)).into()))
}

/// Swaps the two directories and the two files.
fn second() -> (Transfer, Vec<Step>) {
    let items = [
        (Phase::Check, "a/g", Step::Expect { size: 3, mtime: Timestamp::default(), links: 1 }),
        (Phase::Keep, "a/b/f", Step::Keep(5)),
        (Phase::Keep, "a/g", Step::Keep(6)),
        (Phase::Remove, "a/b/f", Step::Remove),
        (Phase::Remove, "a/b", Step::Stage(4)),
        (Phase::Remove, "a/g", Step::Remove),
        (Phase::Remove, "a", Step::Stage(3)),
        (Phase::Add, "a", Step::Unstage(4)),
        (Phase::Add, "a/b", Step::Unstage(3)),
        (Phase::Add, "a/g", Step::LinkKept(5)),
        (Phase::Add, "a/b/f", Step::LinkKept(6)),
        (Phase::Update, "a/b/f", write("T")),
    ];
    (
        Transfer { from: Some(label(1)), to: label(2) },
        steps(items.map(|(phase, at, step)| (phase, at, vec![step])).into()),
    )
}

fn receive(target: &Path, (transfer, steps): (Transfer, Vec<Step>)) -> Result<(), String> {
    let all = || {
        let mut receiver = Receiver::open(target)?;
        receiver.begin(transfer)?;
        steps.into_iter().try_for_each(|step| receiver.apply(step))?;
        receiver.finish()
    };
    all().map_err(|error| format!("{error:#}"))
}

fn encode((transfer, steps): (Transfer, Vec<Step>)) -> Vec<u8> {
    let mut writer = Writer::begin(Vec::new(), transfer).unwrap();
    steps.into_iter().for_each(|step| writer.step(step).unwrap());
    writer.end().unwrap()
}

#[test]
fn a_transfer_resumes_after_any_step() {
    for count in 0..second().1.len() {
        let target = tempfile::tempdir().unwrap();
        for (transfer, steps) in [first(), second()] {
            let mut receiver = Receiver::open(target.path()).unwrap();
            receiver.begin(transfer.clone()).unwrap();
            steps.iter().take(count).for_each(|step| receiver.apply(step.clone()).unwrap());
            drop(receiver);
            receive(target.path(), (transfer, steps)).unwrap();
        }
        let read = |name| std::fs::read_to_string(target.path().join(name)).unwrap();
        assert_eq!([read("a/g"), read("a/b/f")], ["one", "Two"], "after {count} steps");
        assert_eq!(Receiver::open(target.path()).unwrap().holding(), &Holding::Snapshot(label(2)));
        assert!(!target.path().join(".zabfs-incomplete").exists());
    }
}

#[test]
fn what_a_finished_transfer_has_left_staged_is_removed() {
    let target = tempfile::tempdir().unwrap();
    receive(target.path(), first()).unwrap();
    std::fs::create_dir(target.path().join(".zabfs-incomplete")).unwrap();
    std::fs::hard_link(target.path().join("a/g"), target.path().join(".zabfs-incomplete/6")).unwrap();
    assert_eq!(receive(target.path(), second()), Ok(()));
}

#[test]
fn a_stream_that_does_not_fit_changes_nothing() {
    let target = tempfile::tempdir().unwrap();
    let refusal = |stream| receive(target.path(), stream).unwrap_err();
    assert!(refusal(second()).contains("the target is empty"));
    receive(target.path(), first()).unwrap();
    let full = |to| (Transfer { from: None, to }, first().1);
    assert!(refusal(full(Label { cluster: ClusterId([8; 16]), ..label(1) })).contains("is from cluster"));
    assert!(refusal(full(Label { directory: InodeId(9), ..label(1) })).contains("another directory"));
    assert!(refusal(full(label(3))).contains("--from 1"));
    std::fs::hard_link(target.path().join("a/g"), target.path().join("link")).unwrap();
    assert!(refusal(second()).contains("a/g was changed in the target"));
    assert_eq!(Receiver::open(target.path()).unwrap().holding(), &Holding::Snapshot(label(1)));
    assert!(receive(&target.path().join("a"), first()).unwrap_err().contains("neither empty"));
}

#[test]
fn no_step_follows_a_link_out_of_the_target() {
    let outside = tempfile::tempdir().unwrap();
    let file = outside.path().join("f");
    std::fs::write(&file, "mine").unwrap();
    let state = || {
        let (directory, file) = (fs::stat(outside.path()).unwrap(), fs::stat(&file).unwrap());
        [directory, file]
            .map(|found| (found.st_ctime, found.st_ctime_nsec, found.st_mode, found.st_size, found.st_nlink))
    };
    let before = state();
    let link = |to: &Path| vec![Step::Make(Node::Symlink(to.as_os_str().as_encoded_bytes().to_vec().into()))];
    let all = [
        write("x"),
        Step::Resize(0),
        attributes(0o700),
        Step::Remove,
        Step::Make(Node::File),
        Step::Keep(1),
        Step::Stage(1),
        Step::Link(path("d/f")),
    ];
    for (at, step) in ["d", "d/f", "f", "new", ".zabfs-incomplete/journal"]
        .into_iter()
        .flat_map(|at| all.clone().map(|step| (at, step)))
    {
        let (target, shown) = (tempfile::tempdir().unwrap(), format!("{step:?} on {at}"));
        let items = [("d", link(outside.path())), ("f", link(&file)), (at, vec![step])];
        let result = receive(
            target.path(),
            (first().0, steps(items.map(|(at, steps)| (Phase::Add, at, steps)).into())),
        );
        assert!(state() == before && (result.is_err() || !at.contains('/')), "{shown}");
    }
}

#[test]
fn every_cut_and_every_flipped_bit_is_refused() {
    let stream = encode(second());
    let check = |bytes: &[u8]| Reader::new(bytes).check().map_err(|error| error.to_string());
    check(&[encode(first()), stream.clone()].concat()).unwrap();
    for length in 1..stream.len() {
        assert!(check(&stream[..length]).unwrap_err().contains("truncated"), "{length}");
    }
    for bit in 0..stream.len() * 8 {
        let mut damaged = stream.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert!(check(&damaged).is_err(), "{bit}");
    }
    assert!(check(b"").unwrap_err().contains("empty"));
    assert!(check(b"\x1f\x8b\x08").unwrap_err().contains("not a stream"));
    assert!(check(&[&stream[..], b"\n"].concat()).unwrap_err().contains("follows at byte"));
}

#[test]
fn a_chain_with_a_gap_or_in_the_wrong_order_is_refused() {
    let third = (Transfer { from: Some(label(2)), to: label(3) }, second().1);
    let streams = [first(), second(), third].map(encode);
    let check = |order: &[usize]| {
        let input: Vec<u8> = order.iter().flat_map(|index| streams[*index].clone()).collect();
        Reader::new(&input[..]).check_chain().map_err(|error| error.to_string())
    };
    assert_eq!(check(&[0, 1, 1, 2]), Ok(Transfer { from: None, to: label(3) }));
    assert_eq!(check(&[1, 2]), Ok(Transfer { from: Some(label(1)), to: label(3) }));
    assert!(check(&[0, 2]).unwrap_err().contains("stream 2 needs 's2'"));
    assert!(check(&[1, 0]).unwrap_err().contains("needs an empty target"));
}

#[test]
fn staging_resumes_at_its_checkpoint_inside_a_file() {
    let target = tempfile::tempdir().unwrap();
    receive(target.path(), first()).unwrap();
    let (transfer, middle) = (second().0, Position { offset: 3, ..Position::new(Phase::Add, 0) });
    let rest =
        [Step::Item(middle, path("new")), Step::Write { offset: 3, bytes: "two".into() }, attributes(0o444)];
    let all = steps(vec![(Phase::Add, "new", [&[Step::Make(Node::File), write("one")], &rest[..]].concat())]);
    let mut receiver = Receiver::open(target.path()).unwrap();
    receiver.begin(transfer.clone()).unwrap();
    for step in &all[..6] {
        receiver.running.as_mut().unwrap().unsynced_bytes = JOURNAL_EVERY_BYTES;
        receiver.apply(step.clone()).unwrap();
    }
    drop(receiver);
    assert!(!target.path().join("new").exists());
    assert_eq!(Receiver::open(target.path()).unwrap().begin(transfer.clone()).unwrap(), middle);
    receive(target.path(), (transfer, all[3..].to_vec())).unwrap();
    assert_eq!(std::fs::read_to_string(target.path().join("new")).unwrap(), "onetwo");
}

#[test]
fn a_repeated_stream_removes_staged_changes_that_cannot_resume() {
    let target = tempfile::tempdir().unwrap();
    receive(target.path(), first()).unwrap();
    Receiver::open(target.path()).unwrap().begin(second().0).unwrap();
    assert!(target.path().join(".zabfs-staging").exists());
    receive(target.path(), first()).unwrap();
    assert!(!target.path().join(".zabfs-staging").exists());
}

#[test]
fn properties_that_did_not_fit_are_a_difference() {
    let (target, mut large) = (tempfile::tempdir().unwrap(), attributes(0o644));
    if let Step::Attributes(Attributes { xattrs, .. }) = &mut large {
        xattrs.push((protocol::snapshot::PROPERTIES_XATTR.into(), vec![1; 70_000].into()));
    }
    let all = || steps(vec![(Phase::Add, "object", vec![Step::Make(Node::File), large.clone()])]);
    receive(target.path(), (Transfer { from: None, to: label(1) }, all())).unwrap();
    let mut verifier = crate::Verifier::open(target.path()).unwrap();
    let found: String = all().into_iter().filter_map(|step| verifier.check(step)).collect();
    assert!(found.contains("object") && found.contains("too large"), "{found}");
}

#[test]
fn properties_that_were_removed_from_a_mirror_are_a_difference() -> Result<()> {
    let (target, mut labelled) = (tempfile::tempdir()?, attributes(0o644));
    if let Step::Attributes(Attributes { xattrs, .. }) = &mut labelled {
        crate::properties::add(xattrs, &[protocol::snapshot::Property::Export]);
    }
    let all = steps(vec![(Phase::Add, "object", vec![Step::Make(Node::File), labelled])]);
    let mut receiver = Receiver::open(target.path())?;
    receiver.fidelity.has_properties = true;
    receiver.begin(first().0)?;
    all.iter().try_for_each(|step| receiver.apply(step.clone()))?;
    receiver.finish()?;
    fs::removexattr(target.path().join("object"), protocol::snapshot::PROPERTIES_XATTR)?;
    let mut verifier = crate::Verifier::open(target.path())?;
    let found: String = all.into_iter().filter_map(|step| verifier.check(step)).collect();
    assert!(found.contains("object: it lacks"), "{found}");
    Ok(())
}

#[test]
fn a_completion_names_new_files_that_were_edited_or_removed() -> Result<()> {
    let target = tempfile::tempdir()?;
    assert_eq!(receive(target.path(), first()), Ok(()));
    let file = |name| (Phase::Add, name, vec![Step::Make(Node::File), write("new"), attributes(0o644)]);
    let mut receiver = Receiver::open(target.path())?;
    receiver.begin(second().0)?;
    steps(["edited", "intact", "removed"].map(file).into())
        .into_iter()
        .try_for_each(|step| receiver.apply(step))?;
    receiver.commit(true)?;
    drop(receiver);
    std::fs::write(target.path().join("edited"), "own")?;
    std::fs::remove_file(target.path().join("removed"))?;
    let error = Receiver::open(target.path())?.complete().expect_err("the target is not the snapshot");
    assert_eq!(error.downcast::<Unpatched>()?.0, ["edited", "removed"].map(path));
    assert_eq!(std::fs::read(target.path().join("edited"))?, b"own");
    Ok(())
}

#[test]
fn a_completion_names_a_large_file_that_was_edited_far_from_its_patch() -> Result<()> {
    edit_far_from_a_patch(b"own").and_then(|()| edit_far_from_a_patch(&[0; 3]))
}

fn edit_far_from_a_patch(edit: &[u8]) -> Result<()> {
    use std::os::unix::fs::FileExt as _;
    const FAR: u64 = 1 << 30;
    let (target, end) = (tempfile::tempdir()?, Step::Write { offset: FAR, bytes: "old".into() });
    let image = vec![Step::Make(Node::File), write("old"), end, attributes(0o644)];
    assert_eq!(receive(target.path(), (first().0, steps(vec![(Phase::Add, "image", image)]))), Ok(()));
    let mut receiver = Receiver::open(target.path())?;
    receiver.begin(second().0)?;
    steps(vec![(Phase::Update, "image", vec![write("new"), attributes(0o644)])])
        .into_iter()
        .try_for_each(|step| receiver.apply(step))?;
    receiver.commit(true)?;
    drop(receiver);
    std::fs::File::options().write(true).open(target.path().join("image"))?.write_all_at(edit, FAR)?;
    let error = Receiver::open(target.path())?.complete().expect_err("the target is not the snapshot");
    assert_eq!(error.downcast::<Unpatched>()?.0, [path("image")]);
    Ok(())
}
