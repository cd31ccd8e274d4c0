//! [`Property`]s among the extended attributes of a stream or mirror.
//!
//! A file of the cluster may have an attribute of that name itself, as in a mirror of a mirror. Its name gets one more `+`.

use crate::step::Attributes;
use bytes::Bytes;
use protocol::snapshot::{PROPERTIES_XATTR, Property};

const ESCAPE: u8 = b'+';
/// In place of properties that were too large. It does not decode.
pub(crate) const LOST: &[u8] = b"lost";

fn is_ambiguous(name: &[u8]) -> bool {
    name.strip_prefix(PROPERTIES_XATTR).is_some_and(|rest| rest.iter().all(|byte| *byte == ESCAPE))
}

pub(crate) fn add(xattrs: &mut Vec<(Bytes, Bytes)>, properties: &[Property]) {
    for (name, _) in xattrs.iter_mut().filter(|(name, _)| is_ambiguous(name)) {
        *name = [&name[..], &[ESCAPE]].concat().into();
    }
    xattrs.extend(
        (!properties.is_empty()).then(|| (PROPERTIES_XATTR.into(), Property::encode(properties).into())),
    );
}

impl Attributes {
    /// Leaves the extended attributes that the file had in its cluster. `None` if the properties cannot be decoded.
    pub fn take_properties(&mut self) -> Option<Vec<Property>> {
        let stored = self.xattrs.extract_if(.., |(name, _)| name == PROPERTIES_XATTR).last();
        self.xattrs
            .iter_mut()
            .filter(|(name, _)| is_ambiguous(name))
            .for_each(|(name, _)| name.truncate(name.len() - 1));
        stored.map_or(Some(Vec::new()), |(_, value)| Property::decode(&value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_attribute_never_passes_for_properties() {
        let mut attributes: Attributes = postcard::from_bytes(&[0; 20]).unwrap();
        let layers = [vec![Property::Export], Vec::new(), vec![Property::ImplicitDirectory]];
        layers.iter().for_each(|layer| add(&mut attributes.xattrs, layer));
        layers.into_iter().rev().for_each(|layer| assert_eq!(attributes.take_properties(), Some(layer)));
        assert_eq!(attributes.xattrs, []);
    }
}
