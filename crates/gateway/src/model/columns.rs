//! Rows as their JSON text. Parsed rows would take many times the memory of their body, so each reader parses
//! one row at a time, into slices of that text. No number is rounded on the way.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor},
};
use serde_json::value::RawValue;

/// No table in Postgres has more columns.
const MAX_MEMBERS: usize = 1600;

/// The members of a JSON object, in the order of their names. No name occurs twice.
#[derive(Default)]
pub struct Members<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'a> Members<'a> {
    /// Parses the object at the start of a text that has been parsed before.
    fn of_checked(json: &'a str) -> Self {
        Self::deserialize(&mut serde_json::Deserializer::from_str(json)).expect("the object has been checked")
    }

    /// Returns the names and values.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &'a RawValue)> {
        self.0.iter().map(|(name, value)| (&**name, *value))
    }

    /// Returns the value with this name.
    pub fn get(&self, name: &str) -> Option<&'a RawValue> {
        let index = self.0.binary_search_by_key(&name, |(name, _)| name).ok()?;
        Some(self.0[index].1)
    }
}

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MembersVisitor)
    }
}

/// serde borrows a `Cow` only as a field.
#[derive(Deserialize)]
struct MemberName<'a>(#[serde(borrow)] Cow<'a, str>);

struct MembersVisitor;

impl<'de> Visitor<'de> for MembersVisitor {
    type Value = Members<'de>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Members<'de>, A::Error> {
        let mut members = Vec::new();
        while let Some((MemberName(name), value)) = map.next_entry()? {
            if members.len() == MAX_MEMBERS {
                return Err(Error::custom(format!(
                    "the object has more than {MAX_MEMBERS} members"
                )));
            }
            members.push((name, value));
        }
        members.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        match members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(pair) => Err(Error::custom(format!("the object has {:.200?} twice", pair[0].0))),
            None => Ok(Members(members)),
        }
    }
}

/// A JSON object with the values of one row, or the arguments of a function.
#[derive(Clone)]
pub struct Columns(String);

impl Columns {
    /// Checks that `json` is an object, and copies it.
    ///
    /// # Errors
    /// Fails if the text is not a JSON object, has a duplicate name, or has more than 1,600 members.
    pub fn new(json: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str::<Members>(json)?;
        Ok(Self(json.to_owned()))
    }

    /// Returns its members.
    pub fn members(&self) -> Members<'_> {
        Members::of_checked(&self.0)
    }
}

impl Default for Columns {
    fn default() -> Self {
        Self("{}".into())
    }
}

/// Shows only the size, because values may be secret.
impl fmt::Debug for Columns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Columns({} bytes)", self.0.len())
    }
}

/// The JSON objects of many rows.
#[derive(Clone, Default)]
pub struct BulkRows {
    json: String,
    /// The offset of each row. A row may have as few as two bytes.
    starts: Vec<u32>,
}

impl BulkRows {
    /// Returns an empty batch with memory for so many bytes of JSON.
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            json: String::with_capacity(bytes),
            starts: Vec::new(),
        }
    }

    /// Adds a row.
    ///
    /// # Errors
    /// Fails if [`Columns::new`] would reject the text, or if the batch already has 4 GiB.
    pub fn push(&mut self, json: &str) -> Result<(), serde_json::Error> {
        serde_json::from_str::<Members>(json)?;
        let start = self.json.len().try_into().map_err(serde_json::Error::custom)?;
        self.starts.push(start);
        self.json.push_str(json);
        Ok(())
    }

    /// Returns the number of rows.
    pub fn count(&self) -> usize {
        self.starts.len()
    }

    /// Returns the members of the row with this index.
    pub fn members(&self, index: usize) -> Members<'_> {
        Members::of_checked(&self.json[self.starts[index] as usize..])
    }

    /// Returns the first row.
    pub fn into_first(self) -> Option<Columns> {
        self.starts.first().map(|_| Columns(self.json))
    }
}

/// Shows only the size, because values may be secret.
impl fmt::Debug for BulkRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BulkRows({} rows)", self.count())
    }
}
