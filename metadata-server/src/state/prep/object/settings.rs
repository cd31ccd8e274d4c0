//! Changing a bucket's settings, and deleting what they have expired.

use super::{Changer, Result};
use crate::state::key;
use crate::state::prep::Prep;
use crate::state::record::encode;
use protocol::object::key::Path;
use protocol::object::lifecycle::Subject;
use protocol::object::settings::{SETTINGS_BYTES_MAX, SETTINGS_XATTR, Setting, Settings};
use protocol::object::{Condition, DELETED_NAMES_MAX, Outcome, Refusal};
use protocol::{Errno, InodeId};

/// Fails if they are too large.
pub(in crate::state::prep) fn store_settings(
    prep: &mut Prep<'_>,
    bucket: InodeId,
    settings: &Settings,
) -> std::result::Result<(), Errno> {
    let value =
        Some(encode(settings)).filter(|value| value.len() <= SETTINGS_BYTES_MAX).ok_or(Errno::E2BIG)?;
    match *settings == Settings::default() {
        true => prep.draft.delete(key::xattr(bucket, SETTINGS_XATTR)),
        false => prep.draft.put(key::xattr(bucket, SETTINGS_XATTR), value),
    }
    prep.raise_format();
    Ok(())
}

impl Changer<'_, '_> {
    pub(super) fn configure(&mut self, bucket: InodeId, setting: &Setting) -> Result<Outcome> {
        let (mut settings, mut inode) = (self.tree().settings(bucket)?, self.prep.inode(bucket)?);
        self.prep.check_flags(bucket, false)?;
        settings.set(setting.clone());
        store_settings(self.prep, bucket, &settings).map_err(|_| Refusal::SettingsTooLarge)?;
        inode.attr.ctime = self.prep.time;
        self.prep.put_inode(&inode);
        Ok(Outcome::Done)
    }

    /// The gateway only proposes keys: rules and objects may have changed since it has listed them.
    pub(super) fn expire(&mut self, bucket: InodeId, keys: &[String], day_seconds: u32) -> Result<Outcome> {
        if keys.len() > DELETED_NAMES_MAX {
            return Err(Errno::E2BIG.into());
        }
        let (rules, mut deletions) = (self.tree().settings(bucket)?.lifecycle, Vec::new());
        for key in keys {
            let (found, object) = self.find(bucket, &Path::parse(key)?)?;
            let is_due = found.last.zip(object).is_some_and(|((_, inode), object)| {
                // `rsync -a` and restores bring old mtimes.
                let changed = object.mtime.max(inode.attr.ctime).seconds;
                let subject = Subject::new(key, object.size, Some(&object.labels.tags), changed);
                subject.expiry(&rules, day_seconds).is_some_and(|(time, _)| time <= self.prep.time.seconds)
            });
            deletions.push((key.clone(), if is_due { Condition::Always } else { Condition::Absent }));
        }
        self.delete(bucket, &deletions)
    }
}
