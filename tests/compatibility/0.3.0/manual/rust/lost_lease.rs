async fn bill(lease: &fencegate::Lease, db: &fencegate::GuardedPool) -> sqlx::Result<()> {
    match sqlx::query("call bill_customers()").execute(db).await {
        Ok(_) => println!("billed"),
        Err(error) if lease.is_loss(&error).await => println!("another process has taken over"),
        Err(error) => return Err(error),
    }
    Ok(())
}
