//! Changes that come with [`Precondition`]s.

use super::Prep;
use super::protection::access_acl;
use crate::state::Result;
use protocol::meta::{MetaReply, WriteOp};
use protocol::precondition::{PRECONDITIONS_MAX, Precondition, Subject};
use protocol::qualifier::Qualifier;
use protocol::{Errno, SessionId};

impl Prep<'_> {
    /// As [`execute`](Self::execute). The change's own errors come first, as `EEXIST` precedes `EACCES` on Linux.
    pub(in crate::tree) fn execute_if(
        &mut self,
        session: SessionId,
        (op, qualifier): (&WriteOp, Option<Qualifier>),
        preconditions: &[Precondition],
    ) -> Result<MetaReply> {
        if preconditions.len() > PRECONDITIONS_MAX || !preconditions.iter().all(|it| it.concerns(op)) {
            return Err(Errno::EINVAL.into());
        }
        let mut are_met = true;
        for precondition in preconditions {
            are_met &= self.meets(precondition)?;
        }
        let reply = match qualifier {
            Some(qualifier) => self.execute_qualified(session, op, qualifier)?,
            None => self.execute(session, op)?,
        };
        if are_met { Ok(reply) } else { Err(Errno::EAGAIN.into()) }
    }

    fn meets(&self, precondition: &Precondition) -> Result<bool> {
        let id = match &precondition.subject {
            Subject::Inode(id) => Some(*id),
            Subject::Entry(parent, name) => self.dentry(*parent, name)?.map(|entry| entry.inode),
        };
        let Some(inode) = id.map_or(Ok(None), |id| self.find_inode(id))? else { return Ok(true) };
        let acl = precondition.acl.map_or(Ok(None), |_| access_acl(&self.draft, &inode.attr))?;
        Ok(precondition.is_met_by(&inode.attr, acl.as_ref()))
    }
}
