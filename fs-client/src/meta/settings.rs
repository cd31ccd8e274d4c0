//! Reading and changing the [cluster settings](protocol::settings).

use super::{MetaClient, MetaFailure};
use protocol::InodeId;
use protocol::call::{Reply, Request};
use protocol::meta::MetaReply;
use protocol::settings::{Setting, Values};

impl MetaClient {
    /// The cluster settings, with every change that has returned. Waits while there is no leader.
    pub async fn settings(&self) -> Result<Values, MetaFailure> {
        match self.call(Request::Settings, InodeId(0)).await?.1 {
            Reply::Settings(values) => Ok(values),
            _ => Err(MetaFailure::Unexpected("a read of the settings")),
        }
    }

    /// Changes a cluster setting; `None` restores its default. Needs an administrator's certificate.
    pub async fn configure(&self, setting: &Setting, value: Option<&str>) -> Result<(), MetaFailure> {
        let request = Request::Configure { name: setting.name.to_owned(), value: value.map(str::to_owned) };
        match self.call(request, InodeId(0)).await?.1 {
            Reply::Meta(MetaReply::Done) => Ok(()),
            _ => Err(MetaFailure::Unexpected("a change of a setting")),
        }
    }
}
