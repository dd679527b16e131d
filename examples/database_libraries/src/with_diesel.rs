use diesel::{prelude::*, sql_query, sql_types::Text};

pub fn pay(connection: &mut PgConnection, lease: &fencegate::Lease) -> QueryResult<usize> {
    connection.transaction(|connection| {
        sql_query("select fencegate.enter($1, $2)")
            .bind::<Text, _>(lease.fence().as_str())
            .bind::<Text, _>(lease.token().expose())
            .execute(connection)?;
        sql_query("update example_payable set paid = true where id = 7").execute(connection)
    })
}
