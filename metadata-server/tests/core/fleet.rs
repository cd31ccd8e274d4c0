//! What machines ask about themselves, and the journal of events.

use super::*;
use Certificate::{Admin, Client, Data};
use protocol::fleet::{self, Request as Ask};

const NODE: (Certificate, &str) = (Client, "node.client-1");

impl Rig {
    fn fleet(&mut self, asker: (Certificate, &str), request: Ask) -> Result<fleet::Reply, String> {
        match self.access_by(asker, Request::Fleet(request))? {
            Reply::Fleet(reply) => Ok(reply),
            other => panic!("it was answered by {other:?}"),
        }
    }

    fn valid_names(&mut self) -> Vec<String> {
        let Ok(Reply::Certificates(all)) = self.access(Request::ListCertificates(None)) else {
            panic!("no list")
        };
        all.into_iter().filter(|holder| !holder.revoked).map(|holder| holder.name).collect()
    }

    fn events(&mut self) -> Vec<String> {
        self.pass(1500, &[]);
        self.settle();
        let events = self.fleet((Admin, "admin"), Ask::Events { after: Some(0), limit: 1000 });
        let Ok(fleet::Reply::Events(events)) = events else { panic!("no events") };
        assert!(events.iter().zip(1..).all(|(event, number)| event.number == number));
        events.into_iter().map(|event| event.text).collect()
    }
}

fn certificate(machine: &str, role: Certificate, id: u32) -> fleet::Certificate {
    let mut certificate =
        fleet::Certificate { holder: Holder::of_machine(machine, role, id), ..fleet::Certificate::default() };
    certificate.holder.lifetime_s = 3600;
    certificate
}

#[test]
fn a_machine_adds_and_retires_only_its_own_disks() {
    let mut rig = Rig::with_token(&[Data, Client], 2);
    rig.join(machine(1, &[])).unwrap();
    let mut laptop = machine(2, &[Client]);
    laptop.machine = "laptop".into();
    rig.join(laptop).unwrap();
    for key in [7, 7, 8] {
        rig.fleet(NODE, Ask::Reserve(Data, vec![key])).unwrap();
    }
    let (laptop, second) = ((Client, "laptop.client-2"), protocol::DataServerId(2));
    assert!(rig.fleet(laptop, Ask::Reserve(Data, vec![9])).unwrap_err().contains("has no server"));
    assert!(rig.fleet(NODE, Ask::Reserve(Admin, vec![9])).unwrap_err().contains("only 'zabfs join'"));
    assert!(rig.fleet(NODE, Ask::BackedUp).unwrap_err().contains("only administrators"));
    for request in [Ask::TakeOut(second), Ask::Retire(second)] {
        assert!(rig.fleet(laptop, request).unwrap_err().contains("its own machine"));
    }
    rig.fleet(NODE, Ask::Retire(second)).unwrap();
    assert_eq!(rig.valid_names(), ["laptop.client-2", "node.client-1", "node.data-1", "node.data-3"]);
    rig.fleet(NODE, Ask::Leave).unwrap();
    assert_eq!(rig.valid_names(), ["laptop.client-2"]);
}

#[test]
fn a_revoked_client_certificate_is_not_replaced_by_its_machine() {
    let mut rig = Rig::with_token(&[Data], 1);
    rig.join(machine(1, &[])).unwrap();
    rig.access(revoke(NODE.1)).unwrap();
    assert!(rig.fleet((Data, "node.data-1"), Ask::Reserve(Client, vec![1])).unwrap_err().contains("revoked"));
}

#[test]
fn an_unknown_certificate_is_adopted_and_its_number_is_not_given_again() {
    let mut rig = Rig::with_token(&[Client], 1);
    let late = Ask::CheckIn(Some(certificate("late", Client, 26)));
    assert!(rig.fleet(NODE, late.clone()).is_err(), "only its holder checks it in");
    rig.fleet((Client, "late.client-26"), late).unwrap();
    assert_eq!(rig.access(revoke("late")), Ok(Reply::Names(vec!["late.client-26".into()])));
    assert_eq!(rig.join(machine(1, &[])).unwrap(), ["node.client-27"]);
}

#[test]
fn rejoining_needs_a_token_that_allows_as_much_and_no_revocation() {
    let mut rig = Rig::with_token(&[Client], 3);
    rig.join(machine(1, &[])).unwrap();
    let rejoin = |rig: &mut Rig, key, role| {
        rig.asked += 1;
        let now = rig.now();
        rig.core.handle_join(
            rig.asked,
            machine(key, &[]),
            vec![certificate("node", role, 1)],
            &mut rig.quorum,
            now,
        );
        rig.poll();
        rig.joined(rig.asked)
    };
    assert!(rejoin(&mut rig, 2, Data).unwrap_err().contains("allows less"));
    assert_eq!(rejoin(&mut rig, 2, Client).unwrap(), [NODE.1]);
    rig.access(revoke("node")).unwrap();
    assert!(rejoin(&mut rig, 3, Client).unwrap_err().contains("revoked"));
}

#[test]
fn a_certificate_that_is_not_renewed_is_a_warning_until_it_is_revoked() {
    let mut rig = Rig::with_token(&[Client], 1);
    rig.join(machine(1, &[])).unwrap();
    let is_warned = |rig: &mut Rig| {
        let connection = rig.connect();
        let Ok(MetaReply::Status(status)) = rig.answer(connection, MetaRequest::Status) else {
            panic!("no status")
        };
        status.warnings.iter().any(|warning| warning.contains("node.client-1 expires within"))
    };
    assert!(!is_warned(&mut rig));
    rig.wall_offset += 340 * 86_400_000;
    assert!(is_warned(&mut rig));
    rig.access(revoke("node")).unwrap();
    assert!(!is_warned(&mut rig));
}

#[test]
fn the_journal_has_each_event_once_whoever_leads() {
    let mut rig = Rig::with_token(&[Client], 1);
    rig.join(machine(1, &[])).unwrap();
    assert!(rig.join(machine(2, &[])).is_err());
    rig.events();
    rig.lead();
    let events = rig.events();
    for start in ["node has joined as node.client-1", "pool data has size"] {
        assert_eq!(events.iter().filter(|text| text.starts_with(start)).count(), 1, "{events:?}");
    }
    assert_eq!(rig.events(), events, "an idle cluster records nothing");
}
