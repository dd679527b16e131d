//! The call of a function.
//!
//! The result has its `timestamptz` values in UTC. The session's time zone affects only JSON that the
//! function builds itself.
//!
//! ```sql
//! select (select fencegate.row_json(called.result)
//!           from (select pay(id => $1::int) as result) called) as json
//!  where fencegate.try_enter($2, $3)
//! ```

use sqlx::Row;

use super::{
    RowWriter,
    builder::at_most,
    catalog::Returns,
    failure,
    fence_check::{FenceField, FenceType},
};
use crate::{
    model::{FunctionCall, FunctionFence, RowError, StoreError, Violation, WriteResult},
    session::{idempotency::ResponseSql, statement::Parameters},
};

impl RowWriter<'_> {
    /// Enters the transaction's fences if it has not yet, and calls the function with named arguments.
    pub(crate) async fn call(&mut self, call: &FunctionCall) -> Result<WriteResult, StoreError> {
        let function = self.definitions.function(&call.function);
        let invalid =
            |name: &str, reason: &str| RowError::Invalid(Violation::of_named("argument", name, reason));
        let members = call.arguments.members();
        let is_known = |name: &str| function.arguments.iter().any(|argument| argument.name == name);
        if let Some((name, _)) = members.iter().find(|(name, _)| !is_known(name)) {
            return Err(invalid(name, "does not exist in the function").into());
        }
        let (mut parameters, mut arguments, mut conversions) =
            (Parameters::default(), Vec::new(), Vec::new());
        for argument in &function.arguments {
            let (name, oid) = (argument.name.as_str(), argument.type_oid);
            let fence = match &call.function.fence {
                FunctionFence::Argument(source) if source.name == name => Some(FenceField {
                    noun: "argument",
                    source,
                    fence_type: FenceType::of(&function.types, oid).unwrap_or(FenceType::Text),
                    modifier: -1,
                }),
                _ => None,
            };
            let mut text = match members.get(name) {
                Some(json) => function
                    .types
                    .text(oid, json)
                    .map_err(|reason| invalid(name, &reason))?
                    .map(String::from),
                None if fence.is_some() => None,
                None if argument.has_default => continue,
                None => return Err(invalid(name, "is missing, and has no default").into()),
            };
            if let Some(field) = fence {
                let own_text = field.text_of(&call.fence)?;
                if members.get(name).is_some() {
                    field.check(text.as_deref(), own_text)?;
                }
                text = Some(own_text.to_owned());
            }
            let value = function.types.cast(oid, -1, &parameters.text(text.clone()));
            let variadic = if argument.is_variadic { "variadic " } else { "" };
            arguments.push(format!("{variadic}{} => {value}", argument.identifier));
            let mut conversion = Parameters::default();
            let cast = format!(
                "select {}::{} is null",
                conversion.text(text),
                function.types.name(oid)
            );
            conversions.push((name, conversion.finish(cast)));
        }
        let called = format!(
            "(select {}({}) as result offset 0) called",
            function.identifier,
            arguments.join(", ")
        );
        let json = "coalesce(fencegate.row_json(called.result), 'null')";
        // Counting the results keeps Postgres from leaving out the call.
        let json = match function.returns {
            Returns::Nothing => {
                format!("(select case when count(called.result) < 0 then '' end from {called})")
            }
            Returns::Value => format!("(select {json} from {called})"),
            Returns::Set => {
                format!("(select '[' || coalesce(string_agg({json}, ','), '') || ']' from {called})")
            }
        };
        let json = at_most(self.transaction.limits.max_length, &json);
        let enter = self.enter_condition(&mut parameters);
        // A function that finds nothing to do may rely on a commit that no standby has yet.
        let mut sql = format!("select {json} as json, fencegate.require_durable_commit() where {enter}");
        if let Some(key) = self.take_key(true) {
            let response = ResponseSql {
                versions: "'{null}'".into(),
                existed: "'{false}'".into(),
                inserted_keys: "'{null}'".into(),
                body: "json".into(),
            };
            let store = key.insert(&mut parameters, response);
            sql = format!("with result as ({sql}), stored as ({store} from result) table result");
        }
        let statement = parameters.finish(sql);
        let rows = match self.session.fetch(statement.into_query()).await {
            Ok(rows) => rows,
            Err(error) => return Err(failure::explain_by(self.session, "argument", conversions, error).await),
        };
        Ok(WriteResult {
            body: rows.first().ok_or(sqlx::Error::RowNotFound)?.try_get("json")?,
            ..WriteResult::new(None, false)
        })
    }
}
