//! Changing a bucket's settings, and deleting what they have expired.

use super::{Changer, Result};
use crate::state::{self, View, encode, key};
use crate::tree::object::Tree;
use crate::tree::{Prep, locks};
use protocol::meta::LockResource;
use protocol::object::key::{KEY_BYTES_MAX, Path};
use protocol::object::lifecycle::Subject;
use protocol::object::settings::{SETTINGS_BYTES_MAX, SETTINGS_XATTR, Setting, Settings};
use protocol::object::{Condition, DELETED_NAMES_MAX, Outcome, Refusal};
use protocol::{Errno, InodeId};

const TIME_BYTES_MAX: usize = 10;

/// When a directory has come under lifecycle rules by a move or a restore, or 0. No age below it counts from earlier.
fn arrived_at(prep: &Prep<'_>, directory: InodeId) -> state::Result<i64> {
    let row = prep.draft.get(&key::xattr(directory, SETTINGS_XATTR))?;
    Ok(row.and_then(|row| postcard::from_bytes::<(Settings, i64)>(&row).ok()).map_or(0, |(_, time)| time))
}

/// A directory gets a new name in `parent`. Its files get new keys, but keep their ctimes.
pub(crate) fn note_arrival(prep: &mut Prep<'_>, moved: InodeId, mut parent: InodeId) -> state::Result<()> {
    // No key is deeper in its bucket.
    for _ in 0..KEY_BYTES_MAX / 2 {
        if parent == InodeId::ROOT {
            break;
        }
        if !Tree(&prep.draft).settings(parent)?.lifecycle.is_empty() {
            let own = Tree(&prep.draft).settings(moved)?;
            return Ok(store_settings(prep, moved, &own, prep.time.seconds)?);
        }
        parent = prep.inode(parent)?.parent;
    }
    Ok(())
}

/// Fails if they are too large.
pub(crate) fn store_settings(
    prep: &mut Prep<'_>,
    bucket: InodeId,
    settings: &Settings,
    arrived_at: i64,
) -> std::result::Result<(), Errno> {
    if encode(settings).len() + TIME_BYTES_MAX > SETTINGS_BYTES_MAX {
        return Err(Errno::E2BIG);
    }
    let value = encode(&(settings, arrived_at));
    match *settings == Settings::default() && arrived_at == 0 {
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
        if let (Setting::Policy(_), Some(policy)) = (setting, &mut settings.policy) {
            policy.bucket.clone_from(&self.context.bucket);
        }
        let arrived = arrived_at(self.prep, bucket)?;
        store_settings(self.prep, bucket, &settings, arrived).map_err(|_| Refusal::SettingsTooLarge)?;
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
            let (mut is_locked, mut arrived) = (false, 0);
            for directory in &found.directories {
                arrived = arrived.max(arrived_at(self.prep, *directory)?);
            }
            for id in object.iter().map(|object| object.version.inode) {
                for resource in [LockResource::Posix(id), LockResource::Flock(id)] {
                    is_locked |= !locks::lock_table(self.prep, &resource)?.is_idle();
                }
            }
            let is_due = !is_locked
                && found.last.zip(object).is_some_and(|((_, inode), object)| {
                    // `rsync -a` and restores bring old mtimes.
                    let changed = object.mtime.max(inode.attr.ctime).seconds.max(arrived);
                    let subject = Subject::new(key, object.size, Some(&object.labels.tags), changed);
                    subject
                        .expiry(&rules, day_seconds)
                        .is_some_and(|(time, _)| time <= self.prep.time.seconds)
                });
            deletions.push((key.clone(), if is_due { Condition::Always } else { Condition::Absent }));
        }
        self.delete(bucket, &deletions)
    }
}
