//! Checks for publications `for all tables`, because they include fencegate's tables.

use fencegate::{PrimaryPool, internal::database::postgres::begin_without_standby_check};

use super::report::{
    Report,
    Severity::{Note, Warning},
};

/// The publications of all tables, and the slots without a subscriber. Postgres does not record which
/// publications a slot uses.
const QUERY: &str = "
    select quote_ident(p.pubname),
           (select string_agg(s.slot_name, ', ') from pg_replication_slots s
             where s.database = current_database() and s.plugin = 'pgoutput' and not s.active)
      from pg_publication p where p.puballtables order by 1";

pub async fn check(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let mut transaction = begin_without_standby_check(pool).await?;
    let publications: Vec<(String, Option<String>)> =
        sqlx::query_as(QUERY).fetch_all(&mut *transaction).await?;
    for (publication, inactive_slots) in publications {
        let published = format!("the publication {publication} includes fencegate's tables");
        let finding = match inactive_slots {
            Some(slots) => report.add(
                Warning,
                format!("{published}, and these replication slots are inactive: {slots}"),
            ),
            None => report.add(Note, published),
        };
        finding
            .why("a subscriber that lacks them, or has an older version, stops, and WAL piles up here")
            .remedy("run `fencegate migrate` on each such subscriber, and publish only your own tables");
    }
    Ok(())
}
