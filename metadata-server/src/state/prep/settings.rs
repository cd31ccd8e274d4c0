//! Cluster settings: one row of the system table for each that is set.

use super::{Prep, Result, load};
use crate::state::key::{self, Key};
use crate::state::layers::{StoreError, View};
use crate::state::record::encode;
use protocol::meta::MetaError;
use protocol::settings::{SETTINGS, Setting, SettingError, Values};

fn row(setting: &Setting) -> Key {
    key::system(&format!("setting_{}", setting.name))
}

/// The settings that are set in `view`.
pub(crate) fn values(view: &dyn View) -> std::result::Result<Values, StoreError> {
    let stored = |setting| Some(load(view, &row(setting)).transpose()?.map(|value| (setting, value)));
    SETTINGS.iter().filter_map(stored).collect()
}

impl Prep<'_> {
    /// Sets a setting, or restores its default.
    pub(crate) fn configure(&mut self, name: &str, value: Option<&str>) -> Result<()> {
        let refused = |error: SettingError| MetaError::Refused(error.to_string());
        let setting = Setting::named(name).map_err(refused)?;
        match value {
            Some(value) => {
                self.draft.put(row(setting), encode(&setting.canonical(value).map_err(refused)?));
                self.raise_format();
            }
            None => self.draft.delete(row(setting)),
        }
        Ok(())
    }
}
