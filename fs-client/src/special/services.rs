//! `.zabfs/services/NAME/ID`: a file that exists while its creator has it open. Each write replaces its contents.

use super::locks::What;
use super::nodes::Node;
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Opened, Reply, RequestHeader};
use crate::meta::MetaFailure;
use crate::meta::coordination::Claim;
use bytes::Bytes;
use protocol::coordination::{Instance, Permissions, Read, Reading, Target};
use protocol::text::escape;
use protocol::{EntryName, Errno, Timestamp};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// An instance that this mount has registered.
pub(super) struct Registration {
    service: EntryName,
    id: EntryName,
    instance: RefCell<Instance>,
    claim: RefCell<Rc<Claim>>,
    is_closed: Cell<bool>,
}

impl Registration {
    pub(super) async fn update(&self, value: Bytes) -> Result<(), Errno> {
        let claim = self.claim.borrow().clone();
        claim.update(value.clone()).await?;
        self.instance.borrow_mut().value = value;
        Ok(())
    }

    pub(super) async fn close(&self) {
        self.is_closed.set(true);
        let claim = self.claim.borrow().clone();
        claim.release(false).await;
    }
}

impl ZabFs {
    pub(super) async fn instance(
        &self,
        service: &EntryName,
        id: &EntryName,
    ) -> Result<Option<(Instance, Timestamp)>, Errno> {
        match self.meta.read_coordination(Read::Instance(service.clone(), id.clone())).await? {
            Reading::Instance(found) => Ok(found),
            _ => Err(MetaFailure::Unexpected("a service's instance").into()),
        }
    }

    pub(super) async fn create_instance(
        &self,
        request: RequestHeader,
        service: EntryName,
        id: Vec<u8>,
        flags: u32,
        mode: u32,
    ) -> Answer {
        let id = EntryName::new(id)?;
        let entry = self.special_entry(Node::Instance(service.clone(), id.clone()));
        let registered =
            self.register_instance(RequestHeader { node: entry.node, ..request }, service, id, mode).await;
        match registered.inspect_err(|_| self.special.forget(entry.node, 1)) {
            Err(Errno::EBUSY) if flags as i32 & libc::O_EXCL != 0 => Err(Errno::EEXIST),
            opened => Ok(Reply::Created(entry, opened?)),
        }
    }

    /// Opening for writing succeeds if the instance has gone since its lookup, as just after its creator's `close`.
    pub(super) async fn open_instance(
        &self,
        request: RequestHeader,
        service: EntryName,
        id: EntryName,
        flags: u32,
    ) -> Result<Opened, Errno> {
        if flags as i32 & libc::O_ACCMODE != libc::O_RDONLY {
            return self.register_instance(request, service, id, 0o644).await;
        }
        let (instance, _) = self.instance(&service, &id).await?.ok_or(Errno::ENOENT)?;
        Ok(self.special_opened(self.engine.files.next_number(), request.node, What::Value(instance.value)))
    }

    async fn register_instance(
        &self,
        request: RequestHeader,
        service: EntryName,
        id: EntryName,
        mode: u32,
    ) -> Result<Opened, Errno> {
        let permissions = Permissions { uid: request.uid, gid: request.gid, mode: mode & 0o666 };
        let instance = Instance { permissions, value: Bytes::new() };
        let target = Target::Instance(service.clone(), id.clone(), instance.clone());
        let claim = RefCell::new(Rc::new(Claim::make(&self.meta, target, false).await?));
        let registration =
            Registration { service, id, instance: instance.into(), claim, is_closed: false.into() };
        Ok(self.special_opened(
            self.engine.files.next_number(),
            request.node,
            What::Instance(Rc::new(registration)),
        ))
    }

    /// The session is lost: instances whose files are still open are registered in the next one.
    pub(crate) fn register_instances_again(&self) {
        for special in self.handles.specials() {
            let What::Instance(registration) = &special.what else { continue };
            let (meta, registration) = (self.meta.clone(), registration.clone());
            tokio::task::spawn_local(async move {
                let Registration { service, id, instance, .. } = &*registration;
                let target = Target::Instance(service.clone(), id.clone(), instance.borrow().clone());
                match Claim::make(&meta, target, false).await {
                    Ok(claim) if registration.is_closed.get() => drop(claim.release(false).await),
                    Ok(claim) => drop(registration.claim.replace(Rc::new(claim))),
                    Err(failure) => {
                        let (service, id) = (escape(service.as_bytes()), escape(id.as_bytes()));
                        tracing::warn!(%failure, "the instance {id} of the service {service} is no longer registered");
                    }
                }
            });
        }
    }
}
