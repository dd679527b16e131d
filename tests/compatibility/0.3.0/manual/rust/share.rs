async fn serve(locks: fencegate::Locks, pool: sqlx::PgPool) -> Result<(), fencegate::Error> {
    let query = "select 'tenant:' || id from tenant";
    let tenants = async || Ok(sqlx::query_scalar::<_, String>(query).fetch_all(&pool).await?);
    let work = async |lease: &fencegate::Lease| {
        let bill = sqlx::query("call bill_tenant($1)").bind(lease.fence().as_str());
        bill.execute(&lease.guard(&pool)).await?;
        Ok(())
    };
    let stop = async { _ = tokio::signal::ctrl_c().await };
    locks.share("billing", tenants, fencegate::DEFAULT_TTL, work, stop).await
}
