//! A change with its [`Qualifier`] and [`Precondition`]s.

use crate::interrupt::Interrupt;
use protocol::call::{Call, QueueTicket, Request};
use protocol::meta::{MetaRequest, WriteOp};
use protocol::precondition::Precondition;
use protocol::qualifier::Qualifier;

#[derive(Clone, Debug)]
pub(crate) struct Qualified {
    pub(crate) op: WriteOp,
    pub(crate) qualifier: Option<Qualifier>,
    pub(crate) preconditions: Vec<Precondition>,
    /// One that may withdraw it for as long as it is not executed.
    pub(crate) caller: Option<Interrupt>,
}

impl From<WriteOp> for Qualified {
    fn from(op: WriteOp) -> Self {
        Self::new(op, None)
    }
}

impl Qualified {
    pub(crate) fn new(op: WriteOp, qualifier: Option<Qualifier>) -> Self {
        Self { op, qualifier, preconditions: Vec::new(), caller: None }
    }

    pub(super) fn call(&self, sequence: u64, low_water: u64, ticket: Option<QueueTicket>) -> Call {
        let Self { op, qualifier, preconditions, .. } = self.clone();
        let request = match preconditions.is_empty() {
            true => Request::Meta(MetaRequest::Write { sequence, low_water, op }),
            false => Request::ConditionalWrite { sequence, low_water, op, preconditions },
        };
        Call::new(request, ticket).qualified(qualifier)
    }

    /// Whether a write-behind lease may allow to defer it. The caller of a creation that opens expects a view.
    pub(super) fn is_deferrable(&self) -> bool {
        matches!(
            self.qualifier,
            None | Some(
                Qualifier::Unmasked(_)
                    | Qualifier::Removal(_)
                    | Qualifier::ClearSetgid
                    | Qualifier::Appended(None)
            )
        ) && !matches!(self.op, WriteOp::Create { handle: Some(_), .. })
    }
}
