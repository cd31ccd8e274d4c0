//! Random operations of a client and a mount, compared with a plain model of ZooKeeper's tree.

use super::*;
use protocol::znode::path;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

#[derive(Clone, Debug, Default, PartialEq)]
struct Modelled {
    data: Option<Bytes>,
    version: i32,
    cversion: i32,
}

#[derive(Clone)]
struct Model {
    nodes: BTreeMap<String, Modelled>,
    events: Vec<String>,
}

impl Model {
    fn children(&self, parent: &str) -> Vec<String> {
        let split = self.nodes.keys().filter_map(|path| path::split(path));
        split
            .filter(|(above, name)| *above == parent && !name.is_empty())
            .map(|(_, name)| name.into())
            .collect()
    }

    fn apply(&mut self, op: &Op) -> Result<(), Error> {
        let (sign, path) = match op {
            Op::Create { path, data, .. } => {
                self.nodes
                    .get_mut(path::split(path).expect("the model has it").0)
                    .ok_or(Error::NoNode)?
                    .cversion += 1;
                let node = Modelled { data: data.clone(), ..Modelled::default() };
                self.nodes.insert(path.clone(), node).map_or(Ok(()), |_| Err(Error::NodeExists))?;
                ('+', path)
            }
            Op::Delete { path, .. } => {
                self.nodes.remove(path).ok_or(Error::NoNode)?;
                self.children(path).first().map_or(Ok(()), |_| Err(Error::NotEmpty))?;
                self.nodes
                    .get_mut(path::split(path).expect("the model has it").0)
                    .expect("the model has it")
                    .cversion += 1;
                ('-', path)
            }
            Op::SetData { path, data, .. } => {
                let node = self.nodes.get_mut(path).ok_or(Error::NoNode)?;
                (node.data, node.version) = (data.clone(), node.version + 1);
                ('=', path)
            }
            other => panic!("{other:?} is not modelled"),
        };
        self.events.push(format!("{sign}{path}"));
        Ok(())
    }

    /// A rename of a znode without children that the mount has accepted.
    fn rename(&mut self, from: &str, to: &str) {
        let data = self.nodes[from].data.clone();
        self.apply(&delete(from)).expect("the model has it");
        let (path, acl, lifetime) = (to.to_owned(), Acl::open(), Lifetime::Persistent);
        let op = match self.nodes.contains_key(to) {
            true => Op::SetData { path, data: data.or(bytes("")), version: ANY_VERSION },
            false => Op::Create { path, data, acl, lifetime, is_sequential: false },
        };
        self.apply(&op).expect("the model has it");
    }
}

fn random_path(random: &mut ChaCha8Rng) -> String {
    (0..=random.next_u32() % 3).map(|_| ["/a", "/b"][random.next_u32() as usize % 2]).collect()
}

fn random_op(random: &mut ChaCha8Rng) -> Op {
    let (path, data) =
        (random_path(random), [None, bytes(""), bytes("data")][random.next_u32() as usize % 3].clone());
    match random.next_u32() % 5 {
        0 | 1 => {
            Op::Create { path, data, acl: Acl::open(), lifetime: Lifetime::Persistent, is_sequential: false }
        }
        2 | 3 => delete(&path),
        _ => Op::SetData { path, data, version: ANY_VERSION },
    }
}

impl Zoo {
    /// The directory that has `path`, and its name there.
    fn place<'a>(&mut self, path: &'a str) -> Option<(InodeId, &'a str)> {
        let (parent, last) = path::split(path)?;
        let mut names = parent.split('/').filter(|name| !name.is_empty());
        Some((names.try_fold(self.top, |id, name| Some(self.lookup(id, name)?.inode))?, last))
    }

    fn step_mount(&mut self, model: &mut Model, random: &mut ChaCha8Rng) -> Option<()> {
        let (from, to) = (random_path(random), random_path(random));
        let (parent, text) = self.place(&from)?;
        let (data, acl, lifetime) = (bytes(""), Acl::open(), Lifetime::Persistent);
        let op = match random.next_u32() % 5 {
            0 => self.mounted(WriteOp::Unlink { parent, name: name(text) }).ok().map(|_| delete(&from))?,
            1 => self.mounted(WriteOp::Rmdir { parent, name: name(text) }).ok().map(|_| delete(&from))?,
            2 => {
                self.make(parent, text, [FileKind::File, FileKind::Directory][to.len() / 2 % 2]).ok()?;
                Op::Create { path: from, data, acl, lifetime, is_sequential: false }
            }
            _ => {
                let target = self.place(&to).filter(|_| from != to)?;
                return self.rename((parent, text), target).ok().map(|_| model.rename(&from, &to));
            }
        };
        model.apply(&op).expect("the mount could do it");
        Some(())
    }
}

#[test]
fn a_client_and_a_mount_keep_one_tree() {
    for seed in 0..40 {
        let (mut zoo, mut random) = (Zoo::new(), ChaCha8Rng::seed_from_u64(seed));
        let mut model = Model { nodes: [("/".into(), Modelled::default())].into(), events: Vec::new() };
        for step in 0..150 {
            if random.next_u32() % 3 == 0 {
                zoo.step_mount(&mut model, &mut random);
            } else {
                let ops: Vec<Op> = (0..=random.next_u32() % 2).map(|_| random_op(&mut random)).collect();
                let mut changed = model.clone();
                let expected = ops.iter().try_for_each(|op| changed.apply(op));
                let found = zoo.multi(ops.clone()).map(drop).map_err(|failure| failure.error);
                assert_eq!(found, expected, "seed {seed}, step {step}: {ops:?}");
                model = if expected.is_ok() { changed } else { model };
            }
            assert_eq!(zoo.events(), std::mem::take(&mut model.events), "seed {seed}, step {step}");
            for (path, expected) in model.nodes.iter().skip(1) {
                let Stat { version, cversion, .. } = zoo.stat(path).unwrap();
                let found =
                    (&Modelled { data: zoo.data(path).unwrap(), version, cversion }, zoo.children(path));
                assert_eq!(found, (expected, model.children(path)), "seed {seed}, step {step}: {path}");
            }
        }
        zoo.check();
    }
}
