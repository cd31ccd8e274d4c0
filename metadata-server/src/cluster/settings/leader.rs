//! The leader serves the calls that read and change cluster settings.

use super::rows::{configure, values};
use crate::cluster::{Context, Flow, Step};
use crate::replica::{ClientId, Next};
use protocol::call::Reply;
use protocol::meta::{MetaError, MetaReply};

/// Longest name or value, in bytes. Refusals quote them.
const TEXT_BYTES_MAX: usize = 8192;

pub(crate) fn read_settings(cx: &mut Context<'_>, client: ClientId) -> Flow {
    cx.replica.session(client)?;
    cx.confirm_read(show_settings)
}

/// Once a read of committed state is linearizable.
fn show_settings(cx: &mut Context<'_>) -> Flow {
    let values = values(&cx.replica.machine.committed());
    Ok(Next::Answer(Reply::Settings(cx.replica.stored(values)?)))
}

pub(crate) fn change_setting(
    cx: &mut Context<'_>,
    client: ClientId,
    name: &str,
    value: Option<&str>,
) -> Flow {
    cx.replica.session(client)?;
    if name.len().max(value.map_or(0, str::len)) > TEXT_BYTES_MAX {
        let limit = format!("the name and value of a setting have at most {TEXT_BYTES_MAX} bytes each");
        return Err(MetaError::Refused(limit));
    }
    cx.change(|txn| configure(txn, name, value), |()| Step::Say(Ok(MetaReply::Done)))
}
