//! The journal: one file `unfinished-KEY.json` in the machine's directory for each procedure that has begun and not ended.
//!
//! It is no part of `machine.json`, because older releases drop the keys of that file which they do not know.

use crate::env::Env;
use crate::error::{Context as _, Result};
use protocol::text::escape_path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

const VERSION: u32 = 1;

/// The record of one procedure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    version: u32,
    /// What the procedure works on. Only one with a key runs at a time, and it replaces an unfinished one.
    pub(crate) key: String,
    /// The subcommand, such as `disk replace`.
    pub(crate) command: String,
    /// No other subcommand runs until this one has ended.
    pub(crate) is_exclusive: bool,
    /// What the procedure has to remember. It has no secrets.
    intent: serde_json::Value,
    /// The entry stays after a failure too, and not only after an interruption.
    #[serde(skip)]
    pub(crate) outlasts_failure: bool,
}

impl Entry {
    pub(crate) fn new(key: impl Into<String>, command: &str, intent: &impl Serialize) -> Self {
        // A path that is not UTF-8 cannot be recorded, and `machine.json` refuses it too.
        let intent = serde_json::to_value(intent).unwrap_or_default();
        Self {
            version: VERSION,
            key: key.into(),
            command: command.into(),
            is_exclusive: false,
            intent,
            outlasts_failure: false,
        }
    }

    pub(crate) fn outlasting_failure(self, outlasts_failure: bool) -> Self {
        Self { outlasts_failure, ..self }
    }

    /// The intent, if the entry is of this subcommand.
    pub(crate) fn intent_of<T: DeserializeOwned>(&self, command: &str) -> Option<T> {
        T::deserialize(&self.intent).ok().filter(|_| self.command == command)
    }

    pub(crate) fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("unfinished-{}.json", self.key))
    }

    /// The name of the lock that the running procedure holds.
    pub(crate) fn lock(&self) -> String {
        format!("run-{}", self.key)
    }
}

pub(crate) fn read(env: &Env) -> Result<Vec<Entry>> {
    let names = env.host.list(&env.dir).unwrap_or_default();
    let is_entry = |name: &&str| name.starts_with("unfinished-") && name.ends_with(".json");
    let mut entries = Vec::new();
    for path in names.iter().filter_map(|name| name.to_str()).filter(is_entry).map(|name| env.dir.join(name))
    {
        let parse = |text: String| {
            let entry: Entry = serde_json::from_str(&text)?;
            ensure!(entry.version == VERSION, "a newer release has written it");
            Result::Ok(entry)
        };
        match env.host.read(&path) {
            // Its procedure has just ended.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            text => entries.push(text.map_err(Into::into).and_then(parse).context(format_args!(
                "cannot read {}; delete it to give its command up",
                escape_path(&path)
            ))?),
        }
    }
    Ok(entries)
}

/// Also makes durable what an interrupted run has changed in the machine's directory.
pub(crate) fn write(env: &Env, entry: &Entry) -> Result {
    env.host.replace_json(&entry.path(&env.dir), entry)
}

pub(crate) fn remove(env: &Env, entry: &Entry) -> Result {
    env.host.delete(&entry.path(&env.dir))
}
