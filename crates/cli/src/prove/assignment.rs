//! What the `set` clauses of a statement do to their columns. SQL that is not understood never makes a write
//! harmless.

use sqlparser::{
    ast::{
        self, AssignmentTarget, BinaryOperator, Expr, Function, FunctionArg, FunctionArgExpr,
        FunctionArguments, Ident, MergeAction, MergeUpdateKind, ObjectName, OnConflictAction, OnInsert,
        SetExpr, Statement, TableFactor, TableObject,
    },
    dialect::PostgreSqlDialect,
    parser::Parser,
};

/// One `column = value` of a `set` clause.
pub struct Assignment {
    pub column: String,
    pub effect: Effect,
}

/// What an expression does to the column's current value. Arithmetic has the greatest effect of its
/// operands: `n + $1` computes, although `$1` alone replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// `n = $1`
    Replaces,
    Unknown,
    /// `n = n + 1`
    Computes,
    /// `n = n || $1`, which appends to a text or an array, but replaces members of a JSON object.
    Concatenates,
}

/// Returns the assignments of all statements in a text, or `None` if one of them is not understood.
pub fn assignments(text: &str) -> Option<Vec<Assignment>> {
    let mut found = Vec::new();
    for statement in Parser::parse_sql(&PostgreSqlDialect {}, text).ok()? {
        read_statement(&statement, &mut found)?;
    }
    Some(found)
}

fn read_statement(statement: &Statement, found: &mut Vec<Assignment>) -> Option<()> {
    match statement {
        Statement::Update(update) => {
            read_set_clause(&visible_name(&update.table.relation)?, &update.assignments, found)?;
        }
        Statement::Insert(insert) => {
            if let Some(OnInsert::OnConflict(conflict)) = &insert.on
                && let OnConflictAction::DoUpdate(update) = &conflict.action
            {
                let table = match (&insert.table_alias, &insert.table) {
                    (Some(alias), _) => vec![fold_case(&alias.alias)],
                    (None, TableObject::TableName(name)) => name_parts(name)?,
                    _ => return None,
                };
                read_set_clause(&table, &update.assignments, found)?;
            }
        }
        Statement::Merge(merge) => {
            for clause in &merge.clauses {
                if let MergeAction::Update(update) = &clause.action
                    && let MergeUpdateKind::Set(items) = &update.kind
                {
                    read_set_clause(&visible_name(&merge.table)?, items, found)?;
                }
            }
        }
        Statement::Query(query) => {
            // Postgres allows writes only in the outermost `with`.
            let named = query.with.iter().flat_map(|with| &with.cte_tables);
            for part in named.map(|named| &named.query).chain([query]) {
                if let SetExpr::Update(write) | SetExpr::Insert(write) | SetExpr::Merge(write) = &*part.body {
                    read_statement(write, found)?;
                }
            }
        }
        Statement::Delete(_)
        | Statement::Set(_)
        | Statement::StartTransaction { .. }
        | Statement::Savepoint { .. }
        | Statement::Commit { .. } => {}
        _ => return None,
    }
    Some(())
}

fn read_set_clause(table: &[String], items: &[ast::Assignment], found: &mut Vec<Assignment>) -> Option<()> {
    for item in items {
        let pairs = match (&item.target, &item.value) {
            (AssignmentTarget::ColumnName(name), value) => vec![(name, value)],
            (AssignmentTarget::Tuple(names), Expr::Tuple(values)) => names.iter().zip(values).collect(),
            _ => return None,
        };
        for (name, value) in pairs {
            let [column]: [String; 1] = name_parts(name)?.try_into().ok()?;
            let effect = effect_of(value, &[table, std::slice::from_ref(&column)].concat());
            found.push(Assignment { column, effect });
        }
    }
    Some(())
}

/// `column` is the qualified name of the column that gets the value.
fn effect_of(value: &Expr, column: &[String]) -> Effect {
    use BinaryOperator::{
        And, Arrow, BitwiseAnd, BitwiseOr, Divide, LongArrow, Minus, Modulo, Multiply, Or, Plus, StringConcat,
    };
    match value {
        Expr::Value(_) | Expr::TypedString(_) | Expr::Interval(_) => Effect::Replaces,
        Expr::Identifier(name) => effect_of_name(std::slice::from_ref(name), column),
        Expr::CompoundIdentifier(name) => effect_of_name(name, column),
        Expr::Nested(expr) | Expr::Cast { expr, .. } | Expr::UnaryOp { expr, .. } => effect_of(expr, column),
        Expr::BinaryOp { left, op, right } => {
            let operands = effect_of(left, column).max(effect_of(right, column));
            match op {
                Plus | Minus | Multiply | Divide | Modulo => operands,
                And | Or | BitwiseAnd | BitwiseOr | Arrow | LongArrow => operands,
                StringConcat if operands >= Effect::Computes => Effect::Concatenates,
                _ => operands.min(Effect::Unknown),
            }
        }
        Expr::Case {
            conditions,
            else_result,
            ..
        } => {
            let last = else_result
                .as_ref()
                .map_or(Effect::Replaces, |result| effect_of(result, column));
            let all_agree = conditions
                .iter()
                .all(|when| effect_of(&when.result, column) == last);
            if all_agree { last } else { Effect::Unknown }
        }
        Expr::Function(function) => effect_of_call(function, column).unwrap_or(Effect::Unknown),
        _ => Effect::Unknown,
    }
}

fn effect_of_name(name: &[Ident], column: &[String]) -> Effect {
    let name: Vec<_> = name.iter().map(fold_case).collect();
    if column.ends_with(&name) {
        Effect::Computes
    } else {
        Effect::Replaces
    }
}

fn effect_of_call(function: &Function, column: &[String]) -> Option<Effect> {
    let FunctionArguments::List(list) = &function.args else {
        return None;
    };
    let mut arguments = list.args.iter().map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) => effect_of(value, column),
        _ => Effect::Unknown,
    });
    match name_parts(&function.name)?.join(".").as_str() {
        "greatest" | "least" | "concat" | "array_append" | "array_prepend" | "array_cat" => arguments.max(),
        "coalesce" | "round" | "abs" | "array_remove" | "to_jsonb" => arguments.next(),
        "jsonb_set" => Some(arguments.next()?.min(arguments.nth(1)?)),
        _ => None,
    }
}

/// Returns the name by which expressions refer to a table. An alias hides the table's own name.
fn visible_name(table: &TableFactor) -> Option<Vec<String>> {
    match table {
        TableFactor::Table {
            alias: Some(alias), ..
        } => Some(vec![fold_case(&alias.name)]),
        TableFactor::Table { name, .. } => name_parts(name),
        _ => None,
    }
}

fn name_parts(name: &ObjectName) -> Option<Vec<String>> {
    name.0.iter().map(|part| part.as_ident().map(fold_case)).collect()
}

fn fold_case(name: &Ident) -> String {
    if name.quote_style.is_some() {
        name.value.clone()
    } else {
        name.value.to_ascii_lowercase()
    }
}

#[cfg(test)]
mod tests {
    use super::{Effect::*, *};

    #[track_caller]
    fn assert_effects(text: &str, expected: &[Effect]) {
        let found: Vec<_> = assignments(text)
            .expect(text)
            .iter()
            .map(|one| one.effect)
            .collect();
        assert_eq!(found, expected, "{text}");
    }

    #[test]
    fn only_the_column_itself_makes_a_value_computed() {
        for (value, effect) in [
            ("$1", Replaces),
            ("$1::n", Replaces),
            ("cast($1 as n)", Replaces),
            ("7 /* n /* nested */ + n */", Replaces),
            ("7 -- n + 1\n", Replaces),
            ("$a$ n + $$ 1 $a$", Replaces),
            (r"E'\' n + \''", Replaces),
            ("\"N\" + 1", Replaces),
            ("coalesce($1 + 1, n)", Replaces),
            ("jsonb_set(n, '{a}', $1)", Replaces),
            ("n($1)", Unknown),
            ("choose(n, $1)", Unknown),
            ("(select n + 1 from u)", Unknown),
            ("case id when 1 then -7 else n end", Unknown),
            ("/* it's */ N::int + 1", Computes),
            ("(\"t\".\"n\" +  -1)", Computes),
            ("coalesce(n, 0) + (select 1 from u)", Computes),
            ("greatest($1, n)", Computes),
            ("case when $1 then n + 1 else n end", Computes),
            ("jsonb_set(n, '{a}', to_jsonb((n ->> 'a')::int + 1))", Computes),
            ("n || $1", Concatenates),
        ] {
            assert_effects(&format!("update t set n = {value} where n > 7"), &[effect]);
        }
    }

    #[test]
    fn columns_of_other_tables_are_told_apart() {
        assert_effects("update public.t as w set n = w.n + 1", &[Computes]);
        assert_effects("update t w set n = t.n from (values (7)) t (n)", &[Replaces]);
        assert_effects("with v as (select 7 n) update t set n = v.n from v", &[Replaces]);
        assert_effects(
            "insert into t as w values (1) on conflict (id) do update set n = w.n + 1, m = excluded.m",
            &[Computes, Replaces],
        );
        assert_effects(
            "merge into t using v on t.id = v.id when matched then update set n = t.n + 1, m = v.m",
            &[Computes, Replaces],
        );
    }

    #[test]
    fn all_assignments_are_found() {
        for text in [
            "UPDATE t SET(n, m) = (n + 1, 7)",
            "begin; update t set n = n + 1; set role r; update t set n = 7; commit",
            "with u as (update t set n = n + 1 returning id) update t set n = 7",
            "update t set n = n + 1, m = 7 where id = (select id from t limit 1 for update skip locked)",
        ] {
            assert_effects(text, &[Computes, Replaces]);
        }
    }

    #[test]
    fn one_unknown_part_makes_the_text_unknown() {
        for rest in [
            "; call pay()",
            "; execute pay(7)",
            ", m = 'trunc",
            ", (a, b) = (select 1, 2)",
        ] {
            assert!(
                assignments(&format!("update t set n = n + 1{rest}")).is_none(),
                "{rest}"
            );
        }
    }
}
