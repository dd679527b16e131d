//! What a call has to know about a function.

use serde::Deserialize;

use super::internal_object;
use crate::{
    model::{FenceSource, Function, FunctionFence, RowError, ServedOutline},
    rows::{
        fence_check::FenceType,
        types::{TypeOid, Types},
    },
};

/// A function as `function.sql` describes it.
#[derive(Deserialize)]
pub(super) struct FunctionDescription {
    oid: i64,
    identifier: String,
    schema: String,
    signature: String,
    is_internal: bool,
    is_callable: bool,
    returns: Returns,
    arguments: Vec<Argument>,
}

#[derive(PartialEq)]
pub(in crate::rows) struct FunctionDefinition {
    pub oid: i64,
    /// The schema-qualified name, quoted for SQL.
    pub identifier: String,
    pub schema: String,
    pub returns: Returns,
    pub arguments: Vec<Argument>,
    pub types: Types,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(in crate::rows) enum Returns {
    Nothing,
    Value,
    Set,
}

#[derive(PartialEq, Deserialize)]
pub(in crate::rows) struct Argument {
    pub name: String,
    /// The name, quoted for SQL.
    pub identifier: String,
    pub type_oid: TypeOid,
    pub is_variadic: bool,
    pub has_default: bool,
}

impl FunctionDefinition {
    /// Checks that the name means one function, and that it can be called with named arguments.
    pub(super) fn new(
        function: &Function,
        found: Vec<FunctionDescription>,
        types: Types,
    ) -> Result<Self, RowError> {
        let unusable = |reason: &str| Err(function.unusable(reason));
        let found = match <[_; 1]>::try_from(found) {
            Ok([found]) => found,
            Err(found) if found.is_empty() => {
                if let Some((name, _)) = function.name.split_once('(') {
                    let name = name.trim_end();
                    return unusable(&format!(
                        "no function has this name. Write {name}, without arguments"
                    ));
                }
                return unusable(
                    "it does not exist in this database. Create it, or write its schema before its name",
                );
            }
            Err(found) => {
                let signatures: Vec<_> = found.into_iter().map(|found| found.signature).collect();
                return unusable(&format!(
                    "it is overloaded: {}. Give one of them a name of its own",
                    signatures.join(", ")
                ));
            }
        };
        if found.is_internal {
            return unusable(&internal_object(&format!("function {}", found.signature)));
        }
        if !found.is_callable {
            return unusable(
                "it is a procedure, an aggregate, a trigger function or polymorphic. Name a plain function",
            );
        }
        if found.arguments.iter().any(|argument| argument.name.is_empty()) {
            return unusable(
                "it has an argument without a name. Name all arguments, because a request passes them by name",
            );
        }
        if let FunctionFence::Argument(FenceSource { name, .. }) = &function.fence {
            let argument = found.arguments.iter().find(|argument| argument.name == *name);
            if argument
                .and_then(|argument| FenceType::of(&types, argument.type_oid))
                .is_none()
            {
                return unusable(&format!(
                    "it has no argument {name:?} of type text, varchar, uuid or integer"
                ));
            }
        }
        Ok(Self {
            oid: found.oid,
            identifier: found.identifier,
            schema: found.schema,
            returns: found.returns,
            arguments: found.arguments,
            types,
        })
    }

    pub(super) fn outline(&self) -> ServedOutline {
        let arguments = self.arguments.iter();
        let zoned = arguments.filter(|argument| self.types.has_time_zone(argument.type_oid));
        ServedOutline {
            schema: self.schema.clone(),
            zoned: zoned.map(|argument| argument.name.clone()).collect(),
            ..ServedOutline::default()
        }
    }
}
