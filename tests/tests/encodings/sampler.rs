//! Makes values of any message type, until every variant, field and list has appeared in one.
//!
//! [`Sampler`] is a serde format whose input is a sequence of random choices. Serde tells it the names and the number of
//! each enum's variants, so no list of messages has to be kept by hand.

use std::collections::{BTreeMap, BTreeSet};

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};

/// Attempts without a new sample after which a type counts as explored.
const FRUITLESS_MAX: usize = 10_000;
/// Strings and bytes are taken from here. Each is also a valid file name and a valid address.
const WORDS: [&str; 7] = ["a:1", "bb:2", "c:33", "d:4", "e:555", "ff:6", "g:7"];

/// The places in the message types that samples have reached.
#[derive(Default)]
pub(super) struct Coverage {
    reached: BTreeSet<String>,
    /// The enums that were met, with every variant, reached or not.
    enums: BTreeMap<String, &'static [&'static str]>,
}

impl Coverage {
    /// Values of `T` that each reach a new place. The same types always give the same values.
    pub(super) fn samples<T: DeserializeOwned>(&mut self, name: &str) -> Vec<T> {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let (mut samples, mut kept, mut fruitless) = (Vec::new(), vec![Vec::new()], 0);
        while fruitless < FRUITLESS_MAX {
            // A deep variant is found by changing the end of a sample that came close to it.
            let mut choices: Vec<u64> = kept[rng.next_u64() as usize % kept.len()].clone();
            choices.truncate(rng.next_u64() as usize % (choices.len() + 1));
            let mut sampler =
                Sampler { rng: &mut rng, choices, used: 0, place: name.to_owned(), found: Found::default() };
            sampler.found.reached.push(name.to_owned());
            let value = T::deserialize(&mut sampler);
            let Sampler { choices, found, .. } = sampler;
            let is_new = found.reached.iter().any(|place| !self.reached.contains(place));
            self.enums.extend(found.enums);
            fruitless += 1;
            if let (Ok(value), true) = (value, is_new) {
                self.reached.extend(found.reached);
                samples.push(value);
                kept.push(choices);
                fruitless = 0;
            }
        }
        samples
    }

    /// The variants that no sample has.
    pub(super) fn missed(&self) -> Vec<String> {
        let all = self
            .enums
            .iter()
            .flat_map(|(owner, variants)| variants.iter().map(move |variant| format!("{owner}::{variant}")));
        all.filter(|name| !self.reached.contains(name) && !name.contains("::Retired")).collect()
    }
}

/// What one value has reached.
#[derive(Default)]
struct Found {
    reached: Vec<String>,
    enums: BTreeMap<String, &'static [&'static str]>,
}

struct Sampler<'a> {
    rng: &'a mut ChaCha8Rng,
    /// Replayed first, then extended at random.
    choices: Vec<u64>,
    used: usize,
    /// The field that is being made.
    place: String,
    found: Found,
}

impl Sampler<'_> {
    /// Chooses the shape of the value: a number below `end`.
    fn choose(&mut self, end: usize) -> usize {
        if self.used == self.choices.len() {
            self.choices.push(self.rng.next_u64());
        }
        self.used += 1;
        self.choices[self.used - 1] as usize % end
    }

    fn reach(&mut self, what: &str) {
        self.found.reached.push(format!("{} {what}", self.place));
    }

    /// A number that needs all of its `bits`, so that a narrower or differently encoded type does not decode it.
    fn number(&mut self, bits: u32) -> u64 {
        (self.rng.next_u64() | 1 << 63) >> (64 - bits)
    }

    fn word(&mut self) -> &'static str {
        WORDS[self.rng.next_u64() as usize % WORDS.len()]
    }

    fn parts<'de, V: Visitor<'de>>(
        &mut self,
        owner: String,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(Parts { sampler: self, owner, next: 0, len })
    }

    /// The entries of a list or a map: one or none.
    fn entries(&mut self) -> (String, usize) {
        let len = self.choose(2);
        self.reach(if len == 0 { "is empty" } else { "has an entry" });
        (self.place.clone(), len)
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ty, $bits:expr;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number($bits) as $type)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Sampler<'_> {
    type Error = Error;

    numbers! {
        deserialize_u8 visit_u8 u8, 8;
        deserialize_u16 visit_u16 u16, 16;
        deserialize_u32 visit_u32 u32, 32;
        deserialize_u64 visit_u64 u64, 64;
        deserialize_i8 visit_i8 i8, 8;
        deserialize_i16 visit_i16 i16, 16;
        deserialize_i32 visit_i32 i32, 32;
        deserialize_i64 visit_i64 i64, 64;
        deserialize_f32 visit_f32 f32, 16;
        deserialize_f64 visit_f64 f64, 32;
    }

    serde::forward_to_deserialize_any! { i128 char identifier ignored_any }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        panic!("{} has a type that the sampler cannot make", self.place)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u128(u128::from(self.number(64)) << 64)
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = self.choose(2) == 1;
        // Two flags that always had the same value could be swapped unnoticed.
        let previous = self.found.reached.last().filter(|place| place.ends_with(" is true")).is_some();
        self.reach(&format!("after {previous} is {value}"));
        visitor.visit_bool(value)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.word())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_bytes(self.word().as_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let is_some = self.choose(2) == 1;
        self.reach(if is_some { "is some" } else { "is none" });
        self.place.push('?');
        if is_some { visitor.visit_some(self) } else { visitor.visit_none() }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (owner, len) = self.entries();
        self.parts(owner, len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (owner, len) = self.entries();
        visitor.visit_map(Parts { sampler: self, owner, next: 0, len: 2 * len })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.parts(self.place.clone(), len, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.parts(name.to_owned(), len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.parts(qualified(name, fields), fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        // A `Result` is another type in every place.
        let owner = if name == "Result" { self.place.clone() } else { qualified(name, variants) };
        if variants.is_empty() {
            return Err(de::Error::custom("it is retired"));
        }
        let index = self.choose(variants.len());
        self.place = format!("{owner}::{}", variants[index]);
        self.found.reached.push(self.place.clone());
        self.found.enums.insert(owner, variants);
        visitor.visit_enum(Variant { sampler: self, index: index as u32 })
    }
}

/// Serde gives no module paths, so types of the same name are told apart by their first member.
fn qualified(name: &str, members: &[&str]) -> String {
    format!("{name}({})", members.first().unwrap_or(&""))
}

/// The fields of a struct, a tuple or a variant, or the entries of a list or a map.
struct Parts<'a, 'b> {
    sampler: &'a mut Sampler<'b>,
    owner: String,
    next: usize,
    len: usize,
}

impl<'de> de::SeqAccess<'de> for Parts<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.next == self.len {
            return Ok(None);
        }
        self.sampler.place = format!("{}.{}", self.owner, self.next);
        self.next += 1;
        seed.deserialize(&mut *self.sampler).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        de::SeqAccess::next_element_seed(self, seed)?.ok_or_else(|| de::Error::custom("a key has no value"))
    }
}

struct Variant<'a, 'b> {
    sampler: &'a mut Sampler<'b>,
    index: u32,
}

impl<'de> de::EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(self.index.into_deserializer())?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.sampler.parts(self.sampler.place.clone(), len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.tuple_variant(fields.len(), visitor)
    }
}
