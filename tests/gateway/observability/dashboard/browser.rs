//! Chromium, with a window as wide as a telephone.

use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{
    Process, eventually,
    eventually::CONDITION_TIMEOUT,
    folder,
    gateway::HttpClient,
    installed_programs,
    ports::{Port, with_free_ports},
    readiness_probe,
};

const WIDTH: u64 = 390;

/// WebDriver's codes of these keys.
pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";
pub(super) const ESCAPE: &str = "\u{e00c}";

/// A browser with one window, which chromedriver controls (WebDriver).
pub(super) struct Browser {
    http: reqwest::Client,
    /// URL of the session.
    session: String,
    _driver: Process,
    _port: Port,
    _folder: TempDir,
}

impl Browser {
    /// Opens the dashboard of the gateway that this client uses.
    pub(super) async fn open(gateway: &HttpClient) -> Self {
        let (driver, driver_port, folder) = with_free_ports(|| async {
            let (folder, port) = (folder("browser"), Port::reserve());
            let mut command = Command::new(installed_programs::find("chromedriver", "chromium-driver", &[]));
            command
                .arg(format!("--port={}", port.number()))
                .env("TMPDIR", folder.path());
            let mut driver = Process::spawn("chromedriver", command, &folder.path().join("log"));
            driver
                .ready(|| async { readiness_probe::get(port.number(), "/status").await.map(drop) })
                .await?;
            Ok((driver, port, folder))
        })
        .await;
        let mut browser = Self {
            http: reqwest::Client::builder().no_proxy().build().unwrap(),
            session: format!("http://127.0.0.1:{}/session", driver_port.number()),
            _driver: driver,
            _port: driver_port,
            _folder: folder,
        };
        let metrics = json!({"width": WIDTH, "height": 800, "pixelRatio": 1});
        let session = browser
            .send(
                "",
                json!({"capabilities": {"alwaysMatch": {
                    // How long to look for an element.
                    "timeouts": {"implicit": CONDITION_TIMEOUT.as_millis() as u64},
                    "goog:loggingPrefs": {"browser": "SEVERE"},
                    "goog:chromeOptions": {
                        "args": ["--headless", "--no-sandbox", "--disable-dev-shm-usage"],
                        "mobileEmulation": {"deviceMetrics": metrics},
                    },
                }}}),
            )
            .await;
        browser.session = format!("{}/{}", browser.session, session["sessionId"].as_str().unwrap());
        browser.visit(gateway, "/").await;
        browser
    }

    pub(super) async fn visit(&self, gateway: &HttpClient, path: &str) {
        let page = format!("http://127.0.0.1:{}{path}", gateway.port());
        self.send("/url", json!({"url": page})).await;
    }

    pub(super) async fn sign_in(&self, key: &str) {
        self.enter("credential", key).await;
        self.click("//button[text()='Sign in']").await;
    }

    /// Returns the text of each row of the card with this title.
    pub(super) async fn rows(&self, title: &str) -> Vec<String> {
        let rows = format!("document.querySelectorAll('section[aria-label=\"{title}\"] .row')");
        let texts = self
            .run(&format!("return [...{rows}].map(row => row.innerText)"))
            .await;
        serde_json::from_value(texts).unwrap()
    }

    /// Presses a key, such as [`ENTER`], wherever the focus is.
    pub(super) async fn press(&self, key: &str) {
        let actions = ["keyDown", "keyUp"].map(|action| json!({"type": action, "value": key}));
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": actions});
        self.send("/actions", json!({"actions": [keyboard]})).await;
    }

    /// Gives the focus to the element with this CSS selector, as soon as there is one.
    pub(super) async fn focus(&self, selector: &str) {
        let script =
            format!("const found = document.querySelector('{selector}'); found?.focus(); return !!found");
        eventually(CONDITION_TIMEOUT, async || self.run(&script).await == true).await;
    }

    /// Returns the label of the element that has the focus, or else the first line of its text.
    pub(super) async fn focused(&self) -> Value {
        self.run("const it = document.activeElement; return it.ariaLabel ?? it.innerText.split('\\n')[0]")
            .await
    }

    pub(super) async fn assert_nothing_is_cut_off(&self) {
        let width = self.run("return document.documentElement.scrollWidth").await;
        assert_eq!(width, WIDTH);
    }

    pub(super) async fn send(&self, command: &str, body: Value) -> Value {
        let request = self.http.post(format!("{}{command}", self.session)).json(&body);
        let answer: Value = request.send().await.unwrap().json().await.unwrap();
        assert!(answer["value"]["error"].is_null(), "{command}: {answer}");
        answer["value"].clone()
    }

    pub(super) async fn run(&self, script: &str) -> Value {
        self.send("/execute/sync", json!({"script": script, "args": []}))
            .await
    }

    pub(super) async fn text(&self) -> String {
        let page = self.run("return document.body.innerText").await;
        page.as_str().unwrap().into()
    }

    /// Waits until the page shows this text.
    #[track_caller]
    pub(super) fn shows(&self, text: &str) -> impl Future<Output = ()> {
        eventually(CONDITION_TIMEOUT, async move || self.text().await.contains(text))
    }

    /// Returns the path of the only element that this XPath finds.
    async fn element(&self, xpath: &str) -> String {
        let found = self
            .send("/element", json!({"using": "xpath", "value": xpath}))
            .await;
        let id = found.as_object().unwrap().values().next().unwrap();
        format!("/element/{}", id.as_str().unwrap())
    }

    pub(super) async fn click(&self, xpath: &str) {
        let element = self.element(xpath).await;
        self.send(&format!("{element}/click"), json!({})).await;
    }

    /// Replaces the text of an input field.
    pub(super) async fn enter(&self, id: &str, text: &str) {
        let element = self.element(&format!("//input[@id='{id}']")).await;
        self.send(&format!("{element}/clear"), json!({})).await;
        self.send(&format!("{element}/value"), json!({"text": text}))
            .await;
    }
}
