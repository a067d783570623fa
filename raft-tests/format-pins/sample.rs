//! Builds sample values of any `Deserialize` type, by acting as a deserializer that invents its input.
//!
//! Samples are fully populated: every `Option` is `Some`, every flag is set and every collection has one item. A number
//! or string is derived from its path, such as `.goals.planned.to`, so a new field changes no other value. Paths consist
//! of the serde names of fields and variants, never of type names.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Error as _, IntoDeserializer, Visitor};

/// Identifies a struct or enum by the type name of its serde visitor, and a struct variant also by its own name.
type ContainerId = (&'static str, &'static str);

/// The structs and enums that earlier samples have covered.
pub(crate) type CoveredTypes = BTreeSet<ContainerId>;

/// The samples of one type.
pub(crate) struct Samples<T> {
    /// One line for each newly covered struct or enum, with the names of its fields or variants in order.
    pub(crate) shapes: Vec<String>,
    /// The values, each with the path of the variant that it covers. The first has the first variant of every enum.
    pub(crate) values: Vec<(String, T)>,
}

/// Returns enough values of `T` to contain every variant of every enum that is not in `covered` yet.
pub(crate) fn samples<T: DeserializeOwned>(covered: &mut CoveredTypes) -> Result<Samples<T>, String> {
    let mut samples = Samples { shapes: Vec::new(), values: Vec::new() };
    let mut pending = VecDeque::from([(".".to_owned(), Choices::default())]);
    while let Some((label, mut choices)) = pending.pop_front() {
        let (value, containers) = loop {
            let mut sampler = Sampler::new(&choices);
            match T::deserialize(&mut sampler) {
                Ok(value) => break (value, sampler.containers),
                Err(error) => {
                    // A type that parses a string fails directly after reading it.
                    let path = sampler.last_string;
                    if !choices.lsn_paths.insert(path.clone()) {
                        return Err(format!("cannot build the sample {label}, after {path}: {error}"));
                    }
                }
            }
        };
        samples.values.push((label, value));
        for Container { id, path, names, is_enum } in containers {
            if !covered.insert(id) {
                continue;
            }
            let shown_path = if path.is_empty() { "." } else { &path };
            if is_enum {
                samples.shapes.push(format!("variants {shown_path} {}", names.join(" ")));
                for (index, name) in names.iter().enumerate().skip(1) {
                    let mut choices = choices.clone();
                    choices.variants.insert(path.clone(), index);
                    pending.push_back((format!("{path}:{name}"), choices));
                }
            } else {
                let decodes_with = |count: usize| {
                    let choices = Choices { truncated: Some((id, count)), ..choices.clone() };
                    T::deserialize(&mut Sampler::new(&choices)).is_ok()
                };
                let required = (0..names.len()).rev().find(|count| !decodes_with(*count)).map_or(0, |count| count + 1);
                let mark = |(index, name)| if index < required { format!(" {name}") } else { format!(" {name}?") };
                let fields: String = names.iter().enumerate().map(mark).collect();
                samples.shapes.push(format!("fields {shown_path}{fields}"));
            }
        }
    }
    Ok(samples)
}

/// The decisions that distinguish one sample from another.
#[derive(Clone, Default)]
struct Choices {
    /// The variant index for the enum at each path. Other enums get their first variant.
    variants: BTreeMap<String, usize>,
    /// The paths whose string must be an LSN. Other strings are valid node names.
    lsn_paths: BTreeSet<String>,
    /// A struct that receives only this many fields, to find out which of its last fields have defaults.
    truncated: Option<(ContainerId, usize)>,
}

/// A struct, struct variant or enum that occurred in a sample.
struct Container {
    id: ContainerId,
    path: String,
    names: &'static [&'static str],
    is_enum: bool,
}

/// The deserializer for one sample.
struct Sampler<'a> {
    choices: &'a Choices,
    path: String,
    last_string: String,
    containers: Vec<Container>,
}

/// No real path is this long. A recursive type would otherwise overflow the stack.
const PATH_BYTES_MAX: usize = 1000;

impl<'a> Sampler<'a> {
    fn new(choices: &'a Choices) -> Self {
        Self { choices, path: String::new(), last_string: String::new(), containers: Vec::new() }
    }

    /// Returns a number in `low..=high` that depends only on the current path (FNV-1a).
    fn number(&self, low: u64, high: u64) -> u64 {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        // openraft refuses a membership whose voter is not among its nodes.
        let path = self.path.replace(".configs.0.0", ".nodes.key");
        low + path.bytes().fold(0xcbf2_9ce4_8422_2325, step) % (high - low + 1)
    }

    fn string(&mut self) -> String {
        self.last_string.clone_from(&self.path);
        let number = self.number(0x100, 0xfff);
        if self.choices.lsn_paths.contains(&self.path) { format!("1/{number:X}") } else { format!("s{number:x}") }
    }

    /// Returns an accessor for values whose paths are the current path followed by each of `steps`.
    fn items<'b>(&'b mut self, steps: Vec<String>) -> Result<Items<'b, 'a>, Error> {
        if self.path.len() > PATH_BYTES_MAX {
            return Err(Error::custom("the type is recursive"));
        }
        Ok(Items { parent: self.path.clone(), steps: steps.into_iter(), sampler: self })
    }

    fn fields<'b>(&'b mut self, id: ContainerId, names: &'static [&'static str]) -> Result<Items<'b, 'a>, Error> {
        self.containers.push(Container { id, path: self.path.clone(), names, is_enum: false });
        let count = self.choices.truncated.filter(|(of, _)| *of == id).map_or(names.len(), |(_, count)| count);
        self.items(names.iter().take(count).map(|name| format!(".{name}")).collect())
    }

    fn elements<'b>(&'b mut self, count: usize) -> Result<Items<'b, 'a>, Error> {
        self.items((0..count).map(|index| format!(".{index}")).collect())
    }
}

macro_rules! numbers {
    ($($method:ident: $visit:ident($type:ty, $low:expr, $high:expr),)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(self.number($low, $high) as $type)
        })*
    };
}

impl<'de> de::Deserializer<'de> for &mut Sampler<'_> {
    type Error = Error;

    // Numbers from 251 take several bytes, which tells the wider types from `u8`. A `u32` stays below 9, because
    // heartbeats read variant indexes as `u32` and drop unknown ones.
    numbers! {
        deserialize_u8: visit_u8(u8, 1, 255),
        deserialize_u16: visit_u16(u16, 256, 9999),
        deserialize_u32: visit_u32(u32, 1, 8),
        deserialize_u64: visit_u64(u64, 256, 9999),
        deserialize_u128: visit_u128(u128, 256, 9999),
        deserialize_i8: visit_i8(i8, 1, 127),
        deserialize_i16: visit_i16(i16, 256, 9999),
        deserialize_i32: visit_i32(i32, 256, 9999),
        deserialize_i64: visit_i64(i64, 256, 9999),
        deserialize_f32: visit_f32(f32, 1, 9999),
        deserialize_f64: visit_f64(f64, 1, 9999),
    }

    serde::forward_to_deserialize_any! { char str string identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.string())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(true)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(self.string().into_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.elements(1)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.elements(len)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.items(vec![".key".to_owned(), ".value".to_owned()])?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.fields((type_name::<V>(), ""), fields)?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.containers.push(Container { id: (type_name::<V>(), ""), path: self.path.clone(), names, is_enum: true });
        let index = self.choices.variants.get(&self.path).copied().unwrap_or(0);
        let name = names.get(index).ok_or_else(|| Error::custom("the enum has no variants"))?;
        self.path = format!("{}:{name}", self.path);
        visitor.visit_enum(Variant { sampler: self, name })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// A serde accessor for the fields of a struct, or the items of a tuple, sequence or map.
struct Items<'a, 'b> {
    sampler: &'a mut Sampler<'b>,
    parent: String,
    steps: std::vec::IntoIter<String>,
}

impl<'de> de::SeqAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(step) = self.steps.next() else { return Ok(None) };
        self.sampler.path = format!("{}{step}", self.parent);
        seed.deserialize(&mut *self.sampler).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        de::SeqAccess::next_element_seed(self, seed)?.ok_or_else(|| Error::custom("a value without a key"))
    }
}

/// A serde accessor for the chosen variant of an enum.
struct Variant<'a, 'b> {
    sampler: &'a mut Sampler<'b>,
    name: &'static str,
}

impl<'de> de::EnumAccess<'de> for Variant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.name))?, self))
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
        visitor.visit_seq(self.sampler.elements(len)?)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        // The visitors of all struct variants of an enum have the same type name.
        visitor.visit_seq(self.sampler.fields((type_name::<V>(), self.name), fields)?)
    }
}
