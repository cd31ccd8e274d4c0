//! Random messages of any type. A deserializer invents them, so no variant of a request can be forgotten.
//!
//! The names of fields and types choose among a few plausible values, so that requests meet each other.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, SeqAccess, VariantAccess, Visitor,
};
use std::any::type_name;
use std::collections::BTreeMap;
use std::marker::PhantomData;

pub(super) struct Dice {
    random: ChaCha8Rng,
    /// Values for the fields and types of these names.
    pub(super) numbers: BTreeMap<&'static str, Vec<u64>>,
    /// The variants of the last message, outermost first.
    pub(super) variants: Vec<&'static str>,
    /// The variants that the next message begins with, innermost first.
    forced: Vec<&'static str>,
    /// The innermost field or variant, and the innermost type of the protocol.
    place: (&'static str, &'static str),
}

impl Dice {
    pub(super) fn new(seed: u64) -> Self {
        let random = ChaCha8Rng::seed_from_u64(seed);
        Self { random, numbers: BTreeMap::new(), variants: Vec::new(), forced: Vec::new(), place: ("", "") }
    }

    pub(super) fn below(&mut self, end: usize) -> usize {
        self.random.next_u32() as usize % end
    }

    pub(super) fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }

    /// A message that begins with these variants, which spaces separate.
    pub(super) fn message<T: DeserializeOwned>(&mut self, variants: &'static str) -> T {
        let attempt = |_| {
            (self.variants, self.forced) = (Vec::new(), variants.split_whitespace().rev().collect());
            self.at("", PhantomData::<T>).ok()
        };
        (0..1000).find_map(attempt).expect("some values are valid")
    }

    fn at<'de, S: DeserializeSeed<'de>>(&mut self, field: &'static str, seed: S) -> Result<S::Value, Error> {
        let (outer, name) = (self.place, type_name::<S::Value>().trim_end_matches('>'));
        let kind = name.rsplit("::").next().filter(|_| name.contains("protocol::") && !name.contains("__"));
        self.place = (field, kind.unwrap_or(outer.1));
        let value = seed.deserialize(&mut *self);
        self.place = outer;
        value
    }

    fn number(&mut self) -> u64 {
        let (field, kind) = self.place;
        let known = self.numbers.get(field).or(self.numbers.get(kind)).filter(|all| !all.is_empty());
        let all = known.cloned().unwrap_or(vec![0, 0, 1, 2, 3]);
        self.pick(&all)
    }

    fn text(&mut self) -> &'static str {
        self.pick(match self.place {
            (_, "EntryName") => &["a", "b", "c", "d", "bucket"],
            ("name", "WriteOp" | "ReadOp") => &["user.a", "user.b"],
            ("path" | "place" | "Watch" | "Write" | "Remove" | "Rename" | "Version", _)
            | ("Stat" | "Data" | "Children" | "Acl" | "Descendants" | "Ephemerals" | "Page", _) => {
                &["/", "/a", "/b", "/a/b", "/c"]
            }
            ("bucket", _) => &["bucket"],
            ("host" | "machine", _) => &["host1", "host2"],
            ("certificate" | "owner" | "Unrevoke", _) | ("name", "Holder") => &["host1.data-1", "a"],
            ("name", "PoolChange") => &["fast", "data"],
            ("scheme", _) => &["world"],
            ("id", "Id") => &["anyone"],
            _ => &["a", "a", "b", "c/d", ""],
        })
    }
}

/// The remaining fields of a value.
struct Fields<'a>(&'a mut Dice, std::vec::IntoIter<&'static str>);

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(field) = self.1.next() else { return Ok(None) };
        if type_name::<S::Value>().ends_with("Vec<u8>") {
            let text: String = self.0.at(field, PhantomData)?;
            return seed.deserialize(serde::de::value::SeqDeserializer::new(text.bytes())).map(Some);
        }
        self.0.at(field, seed).map(Some)
    }
}

struct Variant<'a>(&'a mut Dice, usize, &'static str);

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(U32Deserializer::new(self.1 as u32))?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        Ok(Fields(self.0, vec![self.2].into_iter()).next_element_seed(seed)?.expect("it has one field"))
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Fields(self.0, vec![self.2; length].into_iter()))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_struct("", fields, visitor)
    }
}

macro_rules! values {
    ($($method:ident($($argument:ident: $kind:ty),*) |$dice:pat_param, $visitor:ident| $value:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* $visitor: V) -> Result<V::Value, Error> {
            let $dice = self;
            $value
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Dice {
    type Error = Error;

    serde::forward_to_deserialize_any!(i8 i16 i64 i128 u8 u16 u32 u64 u128 f32 f64 char unit unit_struct identifier ignored_any);

    values! {
        deserialize_any() |dice, visitor| visitor.visit_u64(dice.number());
        deserialize_i32() |dice, visitor| visitor.visit_i32(dice.pick(&[-1, -1, -1, 0, 1]));
        deserialize_bool() |dice, visitor| visitor.visit_bool(dice.below(3) == 0);
        deserialize_str() |dice, visitor| visitor.visit_borrowed_str(dice.text());
        deserialize_string() |dice, visitor| dice.deserialize_str(visitor);
        deserialize_bytes() |dice, visitor| visitor.visit_borrowed_bytes(dice.text().as_bytes());
        deserialize_byte_buf() |dice, visitor| dice.deserialize_bytes(visitor);
        deserialize_option() |dice, visitor| match dice.below(4) {
            0 => visitor.visit_some(dice),
            _ => visitor.visit_none(),
        };
        deserialize_map() |_, visitor| {
            visitor.visit_map(serde::de::value::MapDeserializer::new(std::iter::empty::<(u8, u8)>()))
        };
        deserialize_seq() |dice, visitor| {
            let length = dice.pick(&[0, 1, 1, 2]);
            dice.deserialize_tuple(length, visitor)
        };
        deserialize_tuple(length: usize) |dice, visitor| {
            let fields = vec![dice.place.0; length];
            visitor.visit_seq(Fields(dice, fields.into_iter()))
        };
        deserialize_tuple_struct(_name: &'static str, length: usize) |dice, visitor| {
            dice.deserialize_tuple(length, visitor)
        };
        deserialize_newtype_struct(_name: &'static str) |dice, visitor| visitor.visit_newtype_struct(dice);
        deserialize_struct(_name: &'static str, fields: &'static [&'static str]) |dice, visitor| {
            visitor.visit_seq(Fields(dice, Vec::from(fields).into_iter()))
        };
        deserialize_enum(_name: &'static str, variants: &'static [&'static str]) |dice, visitor| {
            if variants.is_empty() {
                return Err(serde::de::Error::custom("a retired variant"));
            }
            let name = dice.forced.pop().unwrap_or_else(|| dice.pick(variants));
            let index = variants.iter().position(|other| *other == name).expect(name);
            dice.variants.push(name);
            visitor.visit_enum(Variant(dice, index, name))
        };
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}
