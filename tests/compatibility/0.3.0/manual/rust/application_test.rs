#[sqlx::test(migrations = false)]
async fn stale_job_pays_nothing(pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
    fencegate::migrate(&pool).await?;
    create_tables(&pool).await?; // such as sqlx::migrate!().run(&pool)
    let locks = fencegate::connect_with(&pool.connect_options(), None).await?;

    let lose_lease = async || {
        let release = sqlx::query("select fencegate.force_release('billing')");
        release.execute(&pool).await.unwrap();
    };
    let error = bill(&locks, &pool, "2026-03-01", lose_lease).await.unwrap_err();
    assert!(error.needs_new_lease(), "{error}");
    let paid = sqlx::query("select from invoice where paid");
    assert!(paid.fetch_all(&pool).await?.is_empty());
    Ok(())
}
