//! Changes that come with a [`Qualifier`].

use super::Prep;
use crate::state::Result;
use protocol::meta::{MetaReply, RenameMode, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{Errno, InodeId, SessionId, attr_rules};

impl Prep<'_> {
    /// As [`execute`](Self::execute).
    pub(super) fn execute_qualified(
        &mut self,
        session: SessionId,
        op: &WriteOp,
        qualifier: Qualifier,
    ) -> Result<MetaReply> {
        self.qualifier = Some(qualifier);
        match (op, qualifier.whiteout(op)) {
            (WriteOp::Setattr { inode, .. }, _) if qualifier == Qualifier::Access => {
                self.check_open(session)?;
                self.note_access(session, *inode)
            }
            (WriteOp::Rename { mode: RenameMode::Exchange, .. }, Some(_)) => Err(Errno::EINVAL.into()),
            (WriteOp::Rename { parent, name, .. }, Some(whiteout)) => {
                self.execute(session, op)?;
                // A rename onto another name of the same file does nothing.
                if self.dentry(*parent, name)?.is_none() {
                    self.execute(session, &whiteout)?;
                }
                Ok(MetaReply::Done)
            }
            _ => self.execute(session, op),
        }
    }

    fn note_access(&mut self, session: SessionId, id: InodeId) -> Result<MetaReply> {
        let mut inode = self.inode(id)?;
        self.check_deferral(session, &inode)?;
        if attr_rules::is_atime_due(&inode.attr, self.time) {
            inode.attr.atime = self.time;
            self.put_inode(&inode);
        }
        Ok(MetaReply::Attr(inode.attr))
    }
}
