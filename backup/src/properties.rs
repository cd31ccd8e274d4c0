//! [`Property`]s among the extended attributes of a stream or mirror.
//!
//! A file of the cluster may have an attribute of that name itself, as in a mirror of a mirror. Its name gets one more `+`.

use crate::step::Attributes;
use bytes::Bytes;
pub(crate) use fs_client::snapshot::portable::LOST;
use fs_client::snapshot::portable::{escape, unescape};
use protocol::snapshot::{PROPERTIES_XATTR, Property};

pub(crate) fn add(xattrs: &mut Vec<(Bytes, Bytes)>, properties: &[Property]) {
    for (name, _) in xattrs.iter_mut() {
        *name = escape(name, &[PROPERTIES_XATTR]).into();
    }
    xattrs.extend(
        (!properties.is_empty()).then(|| (PROPERTIES_XATTR.into(), Property::encode(properties).into())),
    );
}

impl Attributes {
    /// Leaves the extended attributes that the file had in its cluster. `None` if the properties cannot be decoded.
    pub fn take_properties(&mut self) -> Option<Vec<Property>> {
        self.take_xattr(PROPERTIES_XATTR).map_or(Some(Vec::new()), |value| Property::decode(&value))
    }

    /// Removes the attribute of a reserved name, and gives that name back to the file's own attribute.
    pub(crate) fn take_xattr(&mut self, reserved: &[u8]) -> Option<Bytes> {
        let stored = self.xattrs.extract_if(.., |(name, _)| name == reserved).last();
        for (name, _) in &mut self.xattrs {
            name.truncate(unescape(name, &[reserved]).len());
        }
        stored.map(|(_, value)| value)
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
