//! The test fixture for a headless Chromium, driven through chromedriver's WebDriver protocol.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, geteuid};
use raft_tests::http::HttpRequest;
use raft_tests::wait::{wait_for, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Timeout for a page to show something, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The key under which WebDriver returns the id of an element.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
                     --disable-component-update --disable-sync --disable-dev-shm-usage --window-size=1280,900";

/// Returns the reason for which this machine cannot run a browser, or `None` if it can.
pub(crate) fn browser_skip_reason() -> Option<String> {
    let is_missing = Command::new("chromedriver").arg("--version").output().is_err();
    is_missing.then(|| "chromedriver is not installed; run scripts/setup".to_owned())
}

/// A browser with an empty profile. Dropping it kills its processes.
pub(crate) struct Browser {
    driver: Child,
    address: String,
    /// The path of the WebDriver session.
    session: String,
    folder: TempDir,
}

impl Browser {
    pub(crate) fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let mut command = Command::new("chromedriver");
        command
            .arg("--port=0")
            .env("TMPDIR", folder.path())
            .process_group(0)
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let driver = command.stdout(File::create(&log).unwrap()).spawn().unwrap();
        let mut browser = Self { driver, address: String::new(), session: "/session".to_owned(), folder };
        let port: u16 = wait_for("chromedriver's port", TIMEOUT, || {
            fs::read_to_string(&log).ok()?.split_once("successfully on port ")?.1.split_once('.')?.0.parse().ok()
        });
        browser.address = format!("127.0.0.1:{port}");
        let profile = format!("--user-data-dir={}", browser.folder.path().join("profile").display());
        // Chromium refuses to run its sandbox as root.
        let sandbox = geteuid().is_root().then_some("--no-sandbox");
        let flags: Vec<&str> = FLAGS.split_whitespace().chain([profile.as_str()]).chain(sandbox).collect();
        let wanted = json!({ "goog:chromeOptions": { "args": flags }, "goog:loggingPrefs": { "browser": "SEVERE" } });
        let created = browser.command("POST", "", &json!({ "capabilities": { "alwaysMatch": wanted } })).unwrap();
        browser.session = format!("/session/{}", created["sessionId"].as_str().unwrap());
        browser
    }

    fn command(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let request = HttpRequest::new(&self.address, &format!("{method} {}{path}", self.session));
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response =
            request.body(body).timeout(TIMEOUT).send_and_read_by_length().map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(response.json()["value"].take()) } else { Err(response.text()) }
    }

    #[track_caller]
    pub(crate) fn open(&self, url: &str) {
        self.command("POST", "/url", &json!({ "url": url })).unwrap();
    }

    /// Shrinks the page to the screen of a small phone.
    pub(crate) fn emulate_phone(&self) {
        let screen = json!({ "width": 360, "height": 640, "deviceScaleFactor": 1, "mobile": false });
        let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen });
        self.command("POST", "/goog/cdp/execute", &command).unwrap();
    }

    /// Runs the body of a JavaScript function in the page, and returns its result.
    #[track_caller]
    pub(crate) fn run(&self, script: &str) -> Value {
        self.command("POST", "/execute/sync", &json!({ "script": script, "args": [] })).unwrap()
    }

    /// Returns the text of each element that matches the CSS `selector`, with single spaces.
    pub(crate) fn texts(&self, selector: &str) -> Vec<String> {
        let script = "return [...document.querySelectorAll(arguments[0])].map(it => it.innerText ?? it.textContent)";
        let found = self.command("POST", "/execute/sync", &json!({ "script": script, "args": [selector] }));
        let texts: Vec<String> = found.ok().and_then(|found| serde_json::from_value(found).ok()).unwrap_or_default();
        texts.iter().map(|text| text.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    /// Waits until an element that matches `selector` contains `wanted`.
    #[track_caller]
    pub(crate) fn wait_for_text(&self, selector: &str, wanted: &str) {
        wait_until(TIMEOUT, || match self.texts(selector).iter().any(|text| text.contains(wanted)) {
            true => Ok(()),
            false => Err(format!("{selector} lacks {wanted:?}: {:?}", self.texts("body"))),
        });
    }

    /// Sends a command to the element at `xpath`, once there is one.
    #[track_caller]
    fn use_element(&self, xpath: &str, command: &str, body: &Value) {
        wait_until(TIMEOUT, || {
            let found = self.command("POST", "/element", &json!({ "using": "xpath", "value": xpath }));
            let found = found.map_err(|_| format!("nothing is at {xpath}: {:?}", self.texts("body")))?;
            self.command("POST", &format!("/element/{}/{command}", found[ELEMENT_KEY].as_str().unwrap()), body)
        });
    }

    /// Clicks the link whose text or accessible name is `label`.
    #[track_caller]
    pub(crate) fn follow(&self, label: &str) {
        self.use_element(&format!("//a[.='{label}' or @aria-label='{label}']"), "click", &json!({}));
    }

    /// Clicks the button or option `label`.
    #[track_caller]
    pub(crate) fn press(&self, label: &str) {
        self.use_element(&format!("//*[self::button or self::option][starts-with(., '{label}')]"), "click", &json!({}));
    }

    /// Replaces the content of the form field `name` by typing.
    #[track_caller]
    pub(crate) fn fill(&self, name: &str, text: &str) {
        let field = format!("//main//*[@name='{name}' and not(@type='hidden')]");
        self.use_element(&field, "clear", &json!({}));
        self.use_element(&field, "value", &json!({ "text": text }));
    }

    /// Closes the current tab once the page has opened another, and continues there. `before_closing` runs in the new
    /// tab.
    pub(crate) fn move_to_new_tab(&self, before_closing: impl FnOnce()) {
        let old = self.command("GET", "/window", &Value::Null).unwrap();
        let new = wait_for("a new tab", TIMEOUT, || {
            self.command("GET", "/window/handles", &Value::Null)
                .ok()?
                .as_array()?
                .iter()
                .find(|it| **it != old)
                .cloned()
        });
        let select = |tab: &Value| self.command("POST", "/window", &json!({ "handle": tab })).unwrap();
        select(&new);
        before_closing();
        select(&old);
        self.command("DELETE", "/window", &Value::Null).unwrap();
        select(&new);
    }

    /// Asserts that no script has thrown an exception, and that the content security policy has blocked nothing.
    #[track_caller]
    pub(crate) fn assert_no_errors(&self) {
        let log = self.command("POST", "/se/log", &json!({ "type": "browser" })).unwrap();
        let errors: Vec<_> = log.as_array().unwrap().iter().filter(|line| line["source"] != "network").collect();
        assert!(errors.is_empty(), "{errors:?}");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.driver.id().cast_signed()), Signal::SIGKILL);
        let _ = self.driver.wait();
    }
}
