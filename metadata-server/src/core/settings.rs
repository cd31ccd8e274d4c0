//! The leader serves the calls that read and change cluster settings.

use super::flow::{Flow, Next, Step};
use super::{ClientId, Turn};
use crate::cluster::settings;
use crate::cluster::settings::values::values;
use crate::state::layers::Disk;
use protocol::call::Reply;
use protocol::meta::{MetaError, MetaReply};

/// Longest name or value, in bytes. Refusals quote them.
const TEXT_BYTES_MAX: usize = 1024;

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn read_settings(&mut self, client: ClientId) -> Flow {
        self.session(client)?;
        self.confirm_read(client, Step::ShowSettings)
    }

    /// Once a read of committed state is linearizable.
    pub(super) fn show_settings(&mut self) -> Flow {
        let values = values(&self.core.machine.committed());
        Ok(Next::Answer(Reply::Settings(self.core.stored(values)?)))
    }

    pub(super) fn configure(&mut self, client: ClientId, name: &str, value: Option<&str>) -> Flow {
        self.session(client)?;
        if name.len().max(value.map_or(0, str::len)) > TEXT_BYTES_MAX {
            let limit = format!("the name and value of a setting have at most {TEXT_BYTES_MAX} bytes each");
            return Err(MetaError::Refused(limit));
        }
        self.change(|prep| settings::configure(prep, name, value), |()| Step::Say(Ok(MetaReply::Done)))
    }
}
