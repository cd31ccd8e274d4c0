//! Seeded runs of rollbacks, restores and returning servers, against a model of which state descends from which.

use super::*;
use metadata_server::backup::succession::Succession;
use metadata_server::state::machine::Machine;
use metadata_server::state::record::{Progress, encode};
use protocol::Revision;
use protocol::history::{Mark, Standing};
use protocol::meta::BackupHead;
use rand_chacha::ChaCha8Rng;
use rand_core::{RngCore, SeedableRng};
use std::collections::BTreeSet;

/// A metadata server's disk, and the files that were acknowledged on the way to it.
#[derive(Clone)]
struct Image {
    rows: BTreeMap<Key, Bytes>,
    files: BTreeSet<InodeId>,
    ms: u64,
}

struct Run {
    farm: Farm,
    files: BTreeSet<InodeId>,
    /// The mark of the store, and every file that it has served.
    store: (Mark, BTreeSet<InodeId>),
}

impl Run {
    fn image(&self) -> Image {
        let (core, files) = (&self.farm.rig.core, self.files.clone());
        let mut rows = BTreeMap::from_iter(core.rows().expect("the rows"));
        rows.insert(key::system("progress"), encode(&Progress { zab_epoch: 0, ..core.machine().progress() }));
        Image { rows, files, ms: self.farm.rig.ms }
    }

    fn boot(&mut self, image: &Image) {
        let (mut rig, old) = (Rig::with(image.rows.clone()), &self.farm.rig);
        (rig.ms, rig.asked) = (old.ms + 100, old.asked);
        rig.core.record_terms();
        rig.lead();
        rig.settle();
        (self.farm.rig, self.files) = (rig, image.files.clone());
    }

    fn show(&mut self, role: Certificate, seen: Mark) -> Standing {
        let connection = self.farm.rig.connect_as(role);
        let Ok(Reply::History(standing)) = self.farm.call(connection, Request::History(seen)) else {
            panic!("no standing")
        };
        standing
    }

    /// `None` if the leader refuses sessions.
    fn create(&mut self) -> Option<InodeId> {
        let rig = &mut self.farm.rig;
        rig.pass(HORIZON_MS + 100, &[]);
        let connection = rig.connect();
        let MetaReply::Session { session, .. } = rig.answer(connection, opens(connection.into())).ok()?
        else {
            panic!("no session")
        };
        let (owner, text) = (Owner { connection, session }, connection.to_string());
        rig.write(owner, 0, create(&text, None)).expect("a file");
        rig.answer(connection, MetaRequest::CloseSession).expect("the session ends");
        let row =
            rig.core.machine().committed().get(&key::dentry(InodeId::ROOT, &name(&text))).expect("a row")?;
        Some(postcard::from_bytes::<metadata_server::state::record::Dentry>(&row).expect("an entry").inode)
    }

    /// The store asks the leader, and serves one new file if it accepts that. Returns whether it does.
    fn serve(&mut self) -> bool {
        if self.show(Certificate::Data, self.store.0).objection.is_some() {
            return false;
        }
        assert!(self.files.is_superset(&self.store.1), "a store has accepted a leader that lacks its files");
        let file = self.create().expect("an accepted leader serves");
        assert!(self.store.1.insert(file) && self.files.insert(file), "{file} is given out twice");
        self.store.0 = self.show(Certificate::Data, self.store.0).mark;
        true
    }

    /// The clock stands at the time of the backup, so only the mark can make the numbers new.
    fn restore(&mut self, backup: &Image) {
        let (mut rows, mut succession) = (backup.rows.clone(), Succession::default());
        let old = Machine::open(rows.clone()).expect("a state");
        let (now, revision) = (
            Timestamp { seconds: 1_700_000_000 + backup.ms as i64 / 1000, nanoseconds: 0 },
            old.progress().revision,
        );
        let (generation, directories) = (old.map().generation.number, Vec::new());
        let head = BackupHead {
            cluster: [0; 16],
            generation,
            revision: Revision(revision),
            zxid: (0, 0),
            state_format: 0,
            taken: now,
            directories,
        };
        succession.seen = self.store.0;
        let raise = |number| succession.raise(number, &head, now);
        let progress = |revision| encode(&Progress { revision, ..old.progress() });
        rows.insert(key::system("progress"), progress(raise(revision)));
        let begun = Machine::open(rows.clone()).expect("a state").prepare(now, |prep| {
            prep.begin_generation(succession.generation(&head), &BTreeSet::new(), raise)
        });
        let (txn, generation) = begun.expect("a generation");
        assert!(generation.number > self.store.0.generation);
        for (row, value) in txn.writes {
            _ = match value {
                Some(value) => rows.insert(row, value),
                None => rows.remove(&row),
            };
        }
        rows.insert(key::system("progress"), progress(txn.revision));
        self.boot(&Image { rows, files: self.store.1.clone(), ms: 0 });
    }
}

#[test]
fn a_store_serves_only_descendants_of_what_it_has_seen_and_no_number_repeats() {
    let mut refusals = 0;
    for seed in 0..std::env::var("SEEDS").map_or(20, |seeds| seeds.parse().unwrap()) {
        println!("seed {seed}");
        let mut run =
            Run { farm: Farm::new(version::NEWEST), files: BTreeSet::new(), store: Default::default() };
        let (mut rng, mut images) = (ChaCha8Rng::seed_from_u64(seed), vec![run.image()]);
        run.boot(&images[0]);
        for _ in 0..25 {
            assert!(run.serve(), "a leader of the right history is refused");
            let (older, present) = (images[rng.next_u32() as usize % images.len()].clone(), run.image());
            match rng.next_u32() % 4 {
                0 => run.boot(&present),
                1 => run.restore(&older),
                _ => {
                    run.boot(&older);
                    // The fork may overtake the store's revision. A client's word stops nobody else.
                    assert!(run.show(Certificate::Client, run.store.0).objection.is_some());
                    (0..rng.next_u32() % 20).for_each(|_| assert!(run.create().is_some()));
                    assert!(!run.serve());
                    run.boot(&run.image());
                    assert_eq!(run.create(), None, "the next leader is outdated too");
                    refusals += 1;
                    if rng.next_u32() % 2 == 0 { run.boot(&present) } else { run.restore(&run.image()) }
                }
            }
            images.push(present);
        }
    }
    assert!(refusals > 0);
}
