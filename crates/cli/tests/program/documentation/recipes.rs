//! docs/guide/passing-a-token.md: the recipes for services without a client, run as they are shown.

use testkit::{
    Backend, Session, eventually, eventually::CONDITION_TIMEOUT, gateway::HttpClient, installed_programs,
    ports::Port,
};

use crate::terminal::Terminal;

/// What a Rails application has around its controller.
const RAILS_APPLICATION: &str = r#"
require "active_record"
require "action_controller"
require "rack"
ActiveRecord::Base.establish_connection(ENV.fetch("DATABASE_URL"))
class Invoice < ActiveRecord::Base
  self.table_name = "invoice"
end
require "./controller"
# An earlier filter has cached the invoice as paid, and the last holder has changed it since.
InvoicesController.prepend_around_action do |_, action|
  Invoice.cache do
    Invoice.update_all(paid: true)
    Invoice.find(7)
    Invoice.connection.raw_connection.exec("update invoice set paid = false")
    action.call
  end
end
require "rackup" unless defined?(Rack::Handler)
handler = defined?(Rackup) ? Rackup::Handler::WEBrick : Rack::Handler::WEBrick
handler.run(InvoicesController.action(:pay), Host: "127.0.0.1", Port: ARGV[0])
"#;

fn function_for_postgrest() -> &'static str {
    let (_, recipes) = include_str!("../../../../../docs/guide/passing-a-token.md")
        .split_once("## Without a client")
        .unwrap();
    let (_, block) = recipes.split_once("```sql\n").unwrap();
    block.split("```").next().unwrap()
}

/// Returns a database with an unpaid invoice, a stale token and the current one.
async fn invoice_and_tokens() -> (Backend, Session, [String; 2]) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("create table invoice (id int primary key, paid bool); insert into invoice values (7, false)")
        .await;
    let tokens = [
        session.take("billing").await.expose(),
        session.take("billing").await.expose(),
    ];
    (backend, session, tokens)
}

/// Starts a service with a command that ends before its port.
async fn only_the_holder_pays(files: &[(&str, &str)], command: &str) {
    let (backend, mut session, [stale, current]) = invoice_and_tokens().await;
    let mut terminal = Terminal::new();
    for (name, text) in files {
        std::fs::write(terminal.file(name), text).unwrap();
    }
    let database_port = backend.postgres.as_ref().unwrap().port();
    terminal.set(
        "DATABASE_DSN",
        &format!("pgsql:host=127.0.0.1;port={database_port};user=postgres"),
    );
    terminal.set("DATABASE_URL", &backend.url);
    let port = Port::reserve();
    let mut service = terminal.start(&format!("{command}{}", port.number()));
    let client = HttpClient::new(port.number());
    let pay = || client.request("POST", "/pay?id=7").body("{}");
    eventually(4 * CONDITION_TIMEOUT, async || {
        assert!(service.ended().is_none(), "{}", service.log());
        pay().try_send().await.is_ok()
    })
    .await;
    pay().await.expect(400);
    for (token, status, is_paid) in [("'; --", 400, "f"), (&stale, 412, "f"), (&current, 204, "t")] {
        pay().token(token).await.expect(status);
        assert_eq!(session.text("select paid from invoice").await, is_paid);
    }
}

#[tokio::test]
async fn php_refuses_a_stale_caller() {
    installed_programs::find("php", "php-cli php-pgsql", &[]);
    let route = include_str!("../../../../../examples/token_routes/pay.php");
    only_the_holder_pays(&[("index.php", route)], "php -S 127.0.0.1:").await;
}

#[tokio::test]
async fn rails_refuses_a_stale_caller() {
    let controller = include_str!("../../../../../examples/token_routes/invoices_controller.rb");
    let files = [
        ("controller.rb", controller),
        ("application.rb", RAILS_APPLICATION),
    ];
    only_the_holder_pays(&files, "ruby application.rb ").await;
}

#[tokio::test]
async fn function_for_postgrest_refuses_a_stale_caller() {
    let (_backend, mut session, [stale, current]) = invoice_and_tokens().await;
    session.must(function_for_postgrest()).await;
    for (method, token, result) in [
        ("PATCH", &stale, Err("ZF001".to_owned())),
        ("GET", &stale, Ok(1)),
        ("PATCH", &current, Ok(1)),
    ] {
        let headers = serde_json::json!({"fencing-token": token});
        let request =
            format!("set local request.method = '{method}'; set local request.headers = '{headers}'");
        session.must(&format!("begin; {request}")).await;
        assert_eq!(session.run("select enter_fence()").await, result, "{method}");
        session.must("rollback").await;
    }
}
