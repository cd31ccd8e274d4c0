//! Listings that take several turns.

use crate::fixture::Fixture;
use zookeeper::codes::{opcode, xid};
use zookeeper::jute::{Reader, Writer};

fn crowded() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.tree.terms.page_names = Some(4096);
    fixture.put("/q", "");
    (0..10_000).for_each(|number| fixture.put(&format!("/q/{number:05}"), ""));
    fixture.tree.nodes.get_mut("/q").unwrap().1.num_children = 10_000;
    fixture
}

#[test]
fn a_listing_is_exact_at_its_last_page_and_sets_its_watch_there() {
    let (mut fixture, mut bytes) = (crowded(), Vec::new());
    let id = fixture.connect();
    Writer::frame(&mut bytes).int(1).int(opcode::GET_CHILDREN).string("/q").bool(true);
    fixture.server.handle_input(id, &bytes, 0);
    assert!(fixture.server.serve(id, &fixture.tree, 0) && fixture.read(id).is_empty());
    for (gone, new) in [("/q/00001", "/q/00001a"), ("/q/09999", "/q/09999a"), ("/q/00002", "/q/00002")] {
        fixture.delete(gone);
        fixture.put(new, "");
    }
    fixture.serve(id);
    let [reply] = fixture.replies(id).try_into().unwrap();
    let mut names = Reader::new(&reply.body).list(Reader::string).unwrap();
    names.sort();
    assert!(names.iter().eq(fixture.tree.nodes.keys().filter_map(|path| path.strip_prefix("/q/"))));
    assert_eq!(reply.zxid, fixture.tree.revision as i64);
    fixture.delete("/q/00003");
    assert_eq!(fixture.xids(id), [xid::EVENT]);
}

#[test]
fn no_write_overtakes_a_long_listing() {
    let mut fixture = crowded();
    let id = fixture.connect();
    fixture.send_set(id, 1, "/q", "before");
    fixture.send(id, 2, opcode::GET_CHILDREN, |w| _ = w.string("/q").bool(false));
    fixture.send_set(id, 3, "/q", "after");
    assert_eq!(fixture.forwarded().len(), 1);
    fixture.execute_all();
    assert_eq!(fixture.xids(id), [1, 2, 3]);
}
