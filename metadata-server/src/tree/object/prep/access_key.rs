//! Adding and deleting access keys.

use crate::state::{Result, View, encode, key};
use crate::tree::Prep;
use protocol::meta::MetaError;
use protocol::object::{ACCESS_KEYS_MAX, AccessKey, KeyTerms};
use protocol::text::escape;

/// Adding the same key again does nothing.
pub(crate) fn add_access_key(prep: &mut Prep<'_>, new: &AccessKey, terms: Option<&KeyTerms>) -> Result<()> {
    new.check().and(terms.map_or(Ok(()), |terms| terms.check(new))).map_err(MetaError::Refused)?;
    let rows = prep.draft.scan(&[key::ACCESS_KEY], &[key::ACCESS_KEY + 1], ACCESS_KEYS_MAX)?;
    // A row begins with the name and the id.
    let is_taken = |(name, id): (&str, &str)| name == new.name || id == new.id;
    let value = terms.map_or_else(|| encode(new), |terms| encode(&(new, terms)));
    let clash = rows.iter().find(|(_, row)| postcard::from_bytes(row).is_ok_and(is_taken));
    let why = match clash {
        Some((_, row)) if *row == value => return Ok(()),
        Some((row, _)) if *row == key::access_key(&new.id) => {
            format!("an access key with the id '{}' exists", escape(&new.id))
        }
        Some(_) => format!("an access key named '{}' exists", escape(&new.name)),
        None if rows.len() >= ACCESS_KEYS_MAX => {
            format!("a cluster has at most {ACCESS_KEYS_MAX} access keys")
        }
        None => {
            prep.draft.put(key::access_key(&new.id), value);
            return Ok(());
        }
    };
    Err(MetaError::Refused(why).into())
}

pub(crate) fn delete_access_key(prep: &mut Prep<'_>, id: &str) -> Result<()> {
    if prep.draft.get(&key::access_key(id))?.is_some() {
        prep.draft.delete(key::access_key(id));
    }
    Ok(())
}
