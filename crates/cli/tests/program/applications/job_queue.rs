//! The job queue in `examples/job_queue`.

use std::time::Duration;

use testkit::Backend;

use crate::terminal::Terminal;

const WORKER: &str = concat!(
    "/usr/bin/python3 ",
    env!("CARGO_WORKSPACE_DIR"),
    "/examples/job_queue/worker.py '300 ms'"
);

/// Stops one of three workers at a time, at random moments, until its lease is over.
#[tokio::test]
async fn worker_that_stalled_cannot_finish_its_job() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must(include_str!("../../../../../examples/job_queue/queue.sql"))
        .await;
    // The token of each result, and the newest one that was granted for its job.
    let record_results = "create table result (job bigint, token text, newest text);
        create function record_result() returns trigger language plpgsql as $$ begin
            insert into result select new.id, split_part(current_setting('fencegate.token', true), '-', 1), f.number
                                 from fencegate.fences f where f.name = new.id::text;
            return null;
        end $$;
        create trigger record_result after update on example_job
            for each row execute function record_result();
        insert into example_job (payload) select 'job ' || i from generate_series(1, 300) i";
    session.must(record_results).await;

    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &backend.url);
    let workers = [(); 3].map(|()| terminal.start(WORKER));
    let unfinished = "select count(*) from example_job where finished_at is null";
    for worker in workers.iter().cycle() {
        if session.text(unfinished).await == "0" {
            break;
        }
        let moment = getrandom::u32().unwrap() % 100;
        tokio::time::sleep(Duration::from_millis(moment.into())).await;
        worker.stop();
        let stopped_at = session.text("select clock_timestamp()").await;
        // Another worker claims the job that this one may hold.
        let is_taken_over = format!(
            "select not exists (select from example_job join fencegate.fences on name = id::text
                                 where finished_at is null and granted_at < '{stopped_at}')"
        );
        session.until(&is_taken_over).await;
        worker.cont();
    }

    let results = "select count(*) || ' ' || count(distinct job) from result where token = newest";
    assert_eq!(session.text(results).await, "300 300");
    assert_eq!(session.text("select count(*) from result").await, "300");
    // Of those that were stopped, some held a job.
    session
        .until("select count(*) > 0 from fencegate.fences where number > 1")
        .await;
    let log = workers.map(|worker| worker.log()).concat();
    assert!(log.contains("is stale, the current token is 2"), "{log}");
    assert!(!log.contains("Traceback"), "{log}");
    // Other statements are refused, too.
    let without_token = session
        .run("update example_job set result = 'mine' where id = 7")
        .await;
    assert_eq!(without_token, Err("ZF003".into()));
}
