//! Records whose checksums fit and whose contents are anything.

use proptest::prelude::*;

use super::*;
use crate::store::object::{Object, Run};
use crate::store::record::{self, Blocks, Change};

fn changed(mut bytes: Vec<u8>, changes: &[(usize, u8)]) -> Vec<u8> {
    let length = bytes.len();
    changes.iter().for_each(|(at, byte)| bytes[at % length] = *byte);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn no_record_makes_a_store_panic(changes in prop::collection::vec(any::<(usize, u8)>(), 1..5)) {
        let mut object = Object::default();
        object.map(2, &[Run { start: 9, len: 3 }, Run { start: 90, len: 1 }]);
        let mut bytes = changed(object.encode(), &changes);
        let body = bytes.len() - 4;
        let crc = crc32c(&bytes[..body]);
        bytes[body..].copy_from_slice(&crc.to_le_bytes());
        if let Ok(object) = Object::decode(key(7, 1, 0), &bytes) {
            prop_assert!(object.weight() < 1 << 20);
        }

        let (key, runs, crcs, data) = ((7, 1, 0), vec![(9, 2)], vec![1, 2], pattern(20, 1).into());
        let blocks = Change::Blocks(Blocks { key, block: 2, fresh: true, runs, crcs, data, external: false });
        let bytes = record::encode(&[blocks, Change::DeleteMeta { key: vec![1; 9] }]).unwrap();
        let _ = record::decode(1, &changed(bytes, &changes));
    }
}
