//! Processes of the library that use objects as an S3 gateway does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use fs_client::client::objects::{Failure, Objects};
use protocol::object::{
    Condition, Contents, Context, Digest, Labels, List, Object, Op, Put, Read, Reading, Refusal,
};
use protocol::{Errno, InodeId};

use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::Path;
use crate::sim::world::World;

const COUNTER: &str = "a/b/counter";
/// Too large to be inline.
pub(super) const LARGE_BYTES: usize = 20_000;

/// What is known of the counter. It outlives the processes.
#[derive(Default)]
pub(in crate::sim::mounts) struct Counter {
    /// The values whose PUT has returned.
    stored: RefCell<BTreeSet<u64>>,
    highest: Cell<u64>,
}

/// One bucket in the root directory.
pub(super) struct Bucket {
    pub(super) objects: Objects,
    context: Context,
}

impl Bucket {
    pub(super) fn of(process: &Process, name: &str) -> Option<Self> {
        let context =
            Context { root: InodeId::ROOT, bucket: name.to_owned(), access_key: None, owner: (0, 0) };
        Some(Self { objects: Objects::new(&process.kernel.library.get()?.client), context })
    }

    pub(super) async fn change(&self, op: Op) -> Result<(), Failure> {
        self.objects.change(self.context.clone(), op).await.map(drop)
    }

    pub(super) async fn read(&self, read: Read) -> Result<Reading, Failure> {
        self.objects.read(self.context.clone(), read).await
    }

    pub(super) async fn get(&self, key: &str) -> Result<(Object, Bytes), Failure> {
        let Reading::Object(object, inline) = self.read(Read::Get(key.to_owned())).await? else {
            unreachable!("a GET")
        };
        if let Some(bytes) = inline {
            return Ok((*object, bytes));
        }
        let read = async {
            self.objects.open(object.version.inode, false).await?.read_at(0, object.size as usize).await
        };
        let bytes = match read.await {
            Err(error) if error.errno() == libc::ENOENT => return Err(Refusal::Changed.into()),
            read => read?,
        };
        self.read(Read::Confirm(object.version)).await.map(|_| (*object, bytes))
    }

    pub(super) async fn put(
        &self,
        key: &str,
        (etag, bytes): (String, Bytes),
        condition: Condition,
    ) -> Result<(), Failure> {
        let (mut contents, mut file) = (Contents::Inline(bytes.clone()), None);
        if bytes.len() >= LARGE_BYTES {
            let file = file.insert(self.objects.create_unnamed(InodeId::ROOT, (0, 0)).await?);
            file.grow(bytes.len() as u64).await?;
            file.write_at(0, bytes).await?;
            contents = Contents::File(file.settle().await?);
        }
        let digest = Digest { etag, ..Digest::default() };
        self.change(Op::Put(Box::new(Put {
            key: key.to_owned(),
            contents,
            digest,
            labels: Labels::default(),
            condition,
        })))
        .await
    }

    async fn sizes(&self) -> Result<Vec<(String, u64)>, Failure> {
        let Reading::Listing(page) = self.read(Read::List(List { limit: 100, ..List::default() })).await?
        else {
            unreachable!("a listing")
        };
        Ok(page.entries.into_iter().filter_map(|entry| Some((entry.key, entry.object?.0))).collect())
    }
}

pub(super) fn errno_of(failure: &Failure) -> Errno {
    match failure {
        Failure::Failed(error) => Errno(error.errno()),
        Failure::Refused(_) => Errno::EINVAL,
    }
}

/// Counts up by conditional PUTs, beside another such process.
pub(in crate::sim::mounts) async fn count(process: Process, counter: Rc<Counter>) {
    let Some(bucket) = Bucket::of(&process, "objects") else { return };
    loop {
        let (tree, _active) = process.start_work().await;
        let losses = process.status.losses();
        match increment(&process, &bucket, &counter, tree.files > 1 && process.env.chance(300)).await {
            Ok(()) | Err(Failure::Refused(Refusal::Changed | Refusal::BucketExists)) => {}
            Err(Failure::Refused(Refusal::ConditionFailed)) => {
                process.env.exercise(Invariant::ObjectsChangeAtomically, true)
            }
            // The file without a name has ended with its session.
            Err(failure) if errno_of(&failure) == Errno::ENOENT && process.status.losses() > losses => {}
            Err(failure) => {
                process.check_error(&format!("a call on objects ({failure:?})"), errno_of(&failure), losses)
            }
        }
    }
}

/// The ETag is the value and a number that no other PUT has, and the bytes repeat it.
async fn increment(
    process: &Process,
    bucket: &Bucket,
    counter: &Counter,
    is_large: bool,
) -> Result<(), Failure> {
    let body = |etag: &str, size| Bytes::from_iter(etag.bytes().cycle().take(size));
    let fail = |details: String| process.fail(Invariant::ObjectsChangeAtomically, &details);
    let least = counter.highest.get();
    let (value, condition) = match bucket.get(COUNTER).await {
        Err(Failure::Refused(Refusal::NoSuchBucket)) if least == 0 => {
            return bucket.change(Op::CreateBucket).await;
        }
        Err(Failure::Refused(Refusal::NoSuchKey)) => (0, Condition::Absent),
        found => {
            let (Object { digest, size, .. }, bytes) = found?;
            if bytes != body(&digest.etag, size as usize) {
                fail(format!("the object with the ETag {} has other bytes", digest.etag));
            }
            let value = digest.etag.split_once('+').and_then(|(value, _)| value.parse().ok());
            (value.unwrap_or(0), Condition::Matches(digest.etag))
        }
    };
    if value < least {
        fail(format!("a GET has {value} after the PUT of {least} had returned"));
    }
    let etag = format!("{}+{}", value + 1, process.env.fresh_value());
    let bytes = body(&etag, if is_large { LARGE_BYTES } else { 64 });
    bucket.put(COUNTER, (etag, bytes), condition).await?;
    counter.highest.update(|highest| highest.max(value + 1));
    if !counter.stored.borrow_mut().insert(value + 1) {
        fail(format!("two conditional PUTs have replaced the value {value}"));
    }
    Ok(())
}

impl World {
    /// A mount and the library take turns with one bucket, in a cluster that has healed.
    pub(crate) fn demand_shared_objects(&mut self) -> Result<(), String> {
        let (libraries, mounts): (Vec<u32>, Vec<u32>) =
            self.mount_ids().into_iter().partition(|id| self.host(*id).is_library);
        let Some(&library) = libraries.first() else { return Ok(()) };
        for mount in mounts {
            let (name, setbacks) = (format!("shared-{}", self.time), self.host(mount).status.losses());
            let path =
                |directory: &str, name: &str| Path { directory: directory.to_owned(), name: name.to_owned() };
            let (status, directory) = (self.host(mount).status.clone(), name.clone());
            self.run_program(mount, async move |Process { kernel, caller, .. }| {
                kernel.mkdir(*caller, &directory).await?;
                let file = kernel.create(*caller, &path(&directory, "f"), 0o644).await?;
                let written = kernel.write(*caller, &file, None, Bytes::from_static(b"mount")).await;
                kernel.close(*caller, file).await;
                written
            })?;
            let (directory, is_stored) = (name.clone(), Rc::new(Cell::new(false)));
            let has_put = is_stored.clone();
            self.run_program(library, async move |process| {
                let bucket = Bucket::of(process, &directory).expect("it has the library");
                let seen = async { Ok::<_, Failure>((bucket.sizes().await?, bucket.get("f").await?)) }.await;
                match seen {
                    _ if status.losses() > setbacks => return Ok(()),
                    Ok((sizes, (_, bytes))) if sizes == [("f".to_owned(), 5)] && bytes == "mount" => {}
                    Err(failure @ Failure::Failed(_)) => return Err(errno_of(&failure)),
                    other => {
                        process.fail(Invariant::ObjectsAreFiles, &format!("a closed file shows as {other:?}"))
                    }
                }
                let put = bucket
                    .put("f", (String::new(), Bytes::from_static(b"gateway")), Condition::Present)
                    .await;
                put.map(|()| has_put.set(true)).map_err(|failure| errno_of(&failure))
            })?;
            self.run_program(mount, async move |process| {
                if is_stored.get() {
                    let size = process.kernel.stat(process.caller, &path(&name, "f")).await?.size;
                    process.env.exercise(Invariant::ObjectsAreFiles, true);
                    if size != 7 {
                        process
                            .fail(Invariant::ObjectsAreFiles, &format!("a replaced file has {size} bytes"));
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
