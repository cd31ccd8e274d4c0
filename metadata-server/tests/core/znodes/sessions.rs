//! Sessions of ZooKeeper's clients and of the library, and their ephemeral znodes.

use super::*;

fn ephemeral(path: &str) -> Op {
    new(path, Lifetime::Ephemeral, false)
}

#[test]
fn a_resumed_session_takes_nothing_from_its_old_connection() {
    let mut zoo = Zoo::new();
    let Client { connection, session } = zoo.client;
    let resume = |password| forward::Request::Resume { session, password, timeout_ms: 60_000 };
    assert_eq!(zoo.request(9, resume([0; 16])), Answer::Expired);
    assert_eq!(zoo.request(9, resume(PASSWORD)), Answer::Session(session));
    assert_eq!(zoo.commits.last().unwrap().sessions, [(session, Some(9))]);
    let late = zoo.send(vec![plain("/late")]);
    assert_eq!((zoo.receipt(late), zoo.stat("/late")), (Some(Answer::Moved), Err(Error::NoNode)));
    assert_eq!(zoo.request(connection, forward::Request::Close(session)), Answer::Moved);
}

#[test]
fn a_session_that_times_out_while_its_handshake_waits_is_not_resumed() {
    let mut zoo = Zoo::new();
    let session = zoo.client.session;
    zoo.pass(59_000, &[]);
    zoo.quorum.is_overloaded = true;
    let resume = zoo.forward(9, forward::Request::Resume { session, password: PASSWORD, timeout_ms: 60_000 });
    zoo.pass(2_000, &[]);
    zoo.quorum.is_overloaded = false;
    zoo.pass(1_000, &[]);
    assert_eq!(zoo.receipt(resume), Some(Answer::Expired));
}

#[test]
fn a_silent_session_loses_its_ephemerals_a_whole_timeout_after_a_failover_and_is_not_fenced() {
    let mut zoo = Zoo::new();
    zoo.must([ephemeral("/e")]);
    assert_eq!(zoo.read(Read::Ephemerals("/".into())), Ok(Reading::Paths(vec!["/e".into()])));
    zoo.pass(40_000, &[]);
    zoo.lead();
    let epoch = zoo.core.machine().map().epoch;
    zoo.pass(59_000, &[]);
    assert_eq!(zoo.stat("/e").unwrap().ephemeral_owner, zoo.client.session.0);
    zoo.pass(2_000, &[]);
    assert_eq!((zoo.events(), zoo.core.machine().map().epoch), (vec!["+/e".into(), "-/e".into()], epoch));
    let late = zoo.send(vec![ephemeral("/late")]);
    assert_eq!(zoo.receipt(late), Some(Answer::Expired));
    zoo.check();
}

#[test]
fn a_close_is_answered_when_every_ephemeral_is_gone() {
    let mut zoo = Zoo::new();
    for _ in 0..5 {
        zoo.multi(vec![new("/e", Lifetime::Ephemeral, true); 1_000]).unwrap();
    }
    let Client { connection, session } = zoo.client;
    let close = zoo.forward(connection, forward::Request::Close(session));
    assert_eq!(zoo.commits.last().unwrap().events.len(), 5_000);
    assert_eq!((zoo.receipt(close), zoo.children("/")), (Some(Answer::Closed), vec!["zookeeper".into()]));
    assert_eq!([key::EPHEMERAL, key::ORPHANING].map(|table| zoo.rows(table)), [0, 0]);
}

#[test]
fn requests_for_another_epoch_are_dropped() {
    let mut zoo = Zoo::new();
    zoo.quorum.epoch += 1;
    let stray = zoo.send(vec![plain("/a")]);
    assert_eq!((zoo.receipt(stray), zoo.stat("/a")), (None, Err(Error::NoNode)));
}

#[test]
fn the_library_changes_znodes_exactly_once_and_its_ephemerals_end_with_its_session() {
    let mut zoo = Zoo::new();
    let library = zoo.rig.mount(2);
    let ops = vec![new("/e", Lifetime::Ephemeral, true)];
    let request = Request::ChangeZnodes { sequence: 1, low_water: 1, ops };
    let first = zoo.call(library, request.clone(), None);
    assert!(matches!(first, Ok(Reply::ZnodesChanged(Ok(_)))), "{first:?}");
    assert_eq!(zoo.call(library, request, None), first);
    zoo.answer(library.connection, MetaRequest::CloseSession).unwrap();
    zoo.wait(500);
    assert_eq!(zoo.events(), ["+/e0000000000", "-/e0000000000"]);
    zoo.check();
}
