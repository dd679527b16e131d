//! `examples/http_worker`: two copies of a worker in Ruby, of which one is paused past its lease in etcd.

use testkit::{Backend, Etcd};

use crate::terminal::{Terminal, exit_status};

#[tokio::test]
async fn each_invoice_is_paid_once_with_etcd() {
    let (backend, etcd) = (Backend::postgres().await, Etcd::start().await);
    let mut session = backend.session().await;
    session
        .must(include_str!("../../../../../examples/http_worker/schema.sql"))
        .await;
    let locks = format!("etcd://{}", etcd.endpoint());
    let flags = [
        "--locks",
        &locks,
        "--table",
        "example_http_invoice:fence=billing",
        "--function",
        "example_pay:fence=billing",
    ];
    let terminal = Terminal::with_gateway_on(&backend.url, &flags).await;
    let worker = concat!(
        "ruby ",
        env!("CARGO_WORKSPACE_DIR"),
        "/examples/http_worker/worker.rb $FENCEGATE_GATEWAY"
    );

    let mut first = terminal.start(worker);
    session
        .until("select count(*) > 0 from example_http_payment")
        .await;
    // It has listed invoices that the second worker is going to pay.
    first.stop();
    let mut second = terminal.start(worker);
    assert_eq!(exit_status(&mut second).await, 0, "{}", second.log());
    first.cont();
    assert_eq!(exit_status(&mut first).await, 0, "{}", first.log());

    assert!(
        first.log().contains("lease lost") && second.log().contains("paid"),
        "{}",
        first.log()
    );
    let payments = "select count(*) || ' ' || count(distinct i.id) from example_http_payment p
                      left join example_http_invoice i
                             on (i.id, i.amount, i.paid) = (p.invoice, p.amount, true)";
    assert_eq!(session.text(payments).await, "60 60");
}
