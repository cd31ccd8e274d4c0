//! A change with its [`Qualifier`].

use protocol::meta::WriteOp;
use protocol::qualifier::Qualifier;

#[derive(Clone, Debug)]
pub(crate) struct Qualified {
    pub(crate) op: WriteOp,
    pub(crate) qualifier: Option<Qualifier>,
}

impl From<WriteOp> for Qualified {
    fn from(op: WriteOp) -> Self {
        Self { op, qualifier: None }
    }
}

impl Qualified {
    /// Whether a write-behind lease may allow to defer it. The caller of a creation that opens expects a view.
    pub(super) fn is_deferrable(&self) -> bool {
        matches!(
            self.qualifier,
            None | Some(
                Qualifier::Unmasked(_)
                    | Qualifier::Removal(_)
                    | Qualifier::ClearSetgid
                    | Qualifier::Owners { .. }
            )
        ) && !matches!(self.op, WriteOp::Create { handle: Some(_), .. })
    }
}
