//! A mount changes an object, perhaps without a commit. Downloads, strangers, expiry and an NBD server's claim must heed that.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use fs_client::client::objects::Failure;
use protocol::Errno;
use protocol::claim::Step;
use protocol::object::lifecycle::{DAY_SECONDS, Expiration, Rule};
use protocol::object::settings::{Policy, Setting};
use protocol::object::{Condition, Op, PublicRead, Read, Version};

use super::objects::{Bucket, LARGE_BYTES, errno_of};
use crate::sim::mounts::invariant::Invariant;
use crate::sim::mounts::process::Process;
use crate::sim::mounts::syscalls::Path;
use crate::sim::world::World;

const KEY: &str = "f";
const SERVER: &str = "server";

#[derive(Clone, Copy, Debug)]
struct Changes {
    overwrites: bool,
    appends: bool,
    hides: bool,
}

/// Makes a public object that expires unless it grows, and claims it without a lock.
async fn prepare(bucket: &Bucket) -> Result<Version, Failure> {
    let (mut policy, mut rule) = (Policy::default(), Rule::default());
    policy.keys.push("*".into());
    (rule.is_enabled, rule.smaller_than) = (true, Some(LARGE_BYTES as u64 + 1));
    rule.expiration = Some(Expiration::Date(0));
    bucket.change(Op::CreateBucketWith(Setting::Policy(Some(policy)))).await?;
    bucket.change(Op::Configure(Setting::Lifecycle(vec![rule]))).await?;
    bucket.put(KEY, (String::new(), vec![1; LARGE_BYTES].into()), Condition::Absent).await?;
    let version = bucket.get(KEY).await?.0.version;
    bucket.objects.open(version.inode, true).await?.claim(Step::Take(SERVER.into())).await?;
    Ok(version)
}

async fn change(
    Process { kernel, caller, .. }: &Process,
    path: &Path,
    changes: Changes,
) -> Result<(), Errno> {
    for (is_wanted, offset) in [(changes.overwrites, 0), (changes.appends, LARGE_BYTES as u64)] {
        if is_wanted {
            let file = kernel.open(*caller, path, libc::O_RDWR).await?;
            let written = kernel.write(*caller, &file, Some(offset), Bytes::from_static(b"modified")).await;
            kernel.checked_close(*caller, file).await.and(written)?;
        }
    }
    if changes.hides { kernel.chmod(*caller, path, 0o600).await } else { Ok(()) }
}

/// What is wrong afterwards.
async fn judge(bucket: &Bucket, version: Version, changes: Changes) -> Result<Option<&'static str>, Failure> {
    let succeeds = async |read| match bucket.read(read).await {
        Err(Failure::Refused(_)) => Ok(false),
        result => result.map(|_| true),
    };
    if succeeds(Read::Public(PublicRead::Get(KEY.into()))).await? == changes.hides {
        return Ok(Some("a stranger is judged by another mode"));
    }
    if succeeds(Read::Confirm(version)).await? && changes.overwrites {
        return Ok(Some("a download goes on"));
    }
    let is_fenced =
        match bucket.objects.open(version.inode, true).await?.claim(Step::Continue(SERVER.into())).await {
            Err(error) if error.errno() == libc::EBUSY => true,
            result => result.map(|()| false)?,
        };
    if is_fenced != (changes.overwrites || changes.appends) {
        return Ok(Some("the claim does not follow the writes"));
    }
    bucket.change(Op::Expire(vec![KEY.into()], DAY_SECONDS)).await?;
    Ok((succeeds(Read::Head(KEY.into())).await? != changes.appends).then_some("expiry goes by another size"))
}

impl World {
    /// In a cluster that has healed.
    pub(crate) fn demand_informed_gateways(&mut self) -> Result<(), String> {
        let (libraries, mounts): (Vec<u32>, Vec<u32>) =
            self.mount_ids().into_iter().partition(|id| self.host(*id).is_library);
        let Some(&library) = libraries.first().filter(|_| self.shape.losses.is_some()) else { return Ok(()) };
        for mount in mounts {
            let [overwrites, appends, hides] = [500; 3].map(|share| self.rng.chance(share));
            let (changes, status) = (Changes { overwrites, appends, hides }, self.host(mount).status.clone());
            let (time, losses, done) = (self.time, status.losses(), Rc::new(Cell::new(None)));
            let name = move || format!("public-{time}");
            let bucket = move |process: &Process| Bucket::of(process, &name()).expect("it has the library");
            let (prepared, changed) = (done.clone(), done.clone());
            self.run_program(library, async move |process| {
                prepared.set(Some(prepare(&bucket(process)).await.map_err(|failure| errno_of(&failure))?));
                Ok(())
            })?;
            let Some(version) = done.take() else { continue };
            self.run_program(mount, async move |process| {
                let path = Path { directory: name(), name: KEY.into() };
                change(process, &path, changes).await.map(|()| changed.set(Some(version)))
            })?;
            let Some(version) = done.take() else { continue };
            self.run_program(library, async move |process| {
                let wrong =
                    judge(&bucket(process), version, changes).await.map_err(|failure| errno_of(&failure))?;
                if let Some(wrong) = wrong.filter(|_| status.losses() == losses) {
                    process.fail(Invariant::ObjectsAreFiles, &format!("after {changes:?}, {wrong}"));
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}
