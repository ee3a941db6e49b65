//! Headless Chromium, driven through chromedriver's WebDriver API.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::wait::{deadline, saw};
use crate::web::block_on;
use crate::{skip, until};

/// The key under which WebDriver names an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// Whether pages may run scripts. The test's own scripts run in either case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scripts {
    On,
    Off,
}

/// A browser with an empty profile. It ends when this is dropped.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    session: String,
    _profile: TempDir,
}

impl Browser {
    /// `None` if chromedriver is not installed; the test then returns.
    pub fn start(scripts: Scripts) -> Option<Self> {
        let profile = tempfile::tempdir().unwrap();
        let log = profile.path().join("chromedriver.log");
        let mut command = Command::new("chromedriver");
        command
            .arg("--port=0")
            .env("TMPDIR", profile.path())
            .env("HOME", profile.path())
            .process_group(0);
        let Ok(driver) = command
            .stdout(File::create(&log).unwrap())
            .stderr(Stdio::null())
            .spawn()
        else {
            skip("chromedriver is not installed");
            return None;
        };
        let mut browser = Self {
            driver,
            session: String::new(),
            _profile: profile,
        };

        let port = until("chromedriver to listen", || {
            let said = fs::read_to_string(&log).ok()?;
            Some(
                said.split_once("successfully on port ")?
                    .1
                    .split_once('.')?
                    .0
                    .to_owned(),
            )
        });
        // Without the sandbox, because tests run as root. No name resolves, so the browser reaches only loopback.
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            "--window-size=1280,900",
        ];
        let javascript = if scripts == Scripts::On { 1 } else { 2 };
        let options = json!({"args": arguments, "prefs": {"profile.managed_default_content_settings.javascript": javascript}});
        let wanted = json!({"acceptInsecureCerts": true, "goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "SEVERE"}});
        browser.session = format!("http://127.0.0.1:{port}/session");
        let created = browser
            .post("", json!({"capabilities": {"alwaysMatch": wanted}}))
            .unwrap();
        browser.session = format!(
            "{}/{}",
            browser.session,
            created["sessionId"].as_str().unwrap()
        );
        Some(browser)
    }

    /// The value of a command, or WebDriver's error.
    fn post(&self, path: &str, body: Value) -> Result<Value, Value> {
        block_on(async {
            let client = kctl_net::http::direct()
                .timeout(deadline())
                .build()
                .unwrap();
            let answer = client
                .post(format!("{}{path}", self.session))
                .json(&body)
                .send()
                .await
                .unwrap();
            let is_done = answer.status().is_success();
            let value = answer.json::<Value>().await.unwrap()["value"].take();
            saw(if is_done {
                Ok(value)
            } else {
                Err(value["message"].clone())
            })
        })
    }

    pub fn open(&self, url: &str) {
        self.post("/url", json!({ "url": url })).unwrap();
    }

    /// Opens another page of the same site.
    pub fn go(&self, path: &str) {
        self.open(&format!(
            "{}{path}",
            self.run("return location.origin").as_str().unwrap()
        ));
    }

    /// Runs a script in the page; `null` while the page is being replaced.
    pub fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({"script": script, "args": []}))
            .unwrap_or_default()
    }

    /// The text of all elements that the CSS selector matches, with single spaces.
    pub fn text(&self, selector: &str) -> String {
        let script = format!(
            "return [...document.querySelectorAll({selector:?})].map(e => e.textContent).join(' ')"
        );
        self.run(&script)
            .as_str()
            .unwrap_or_default()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Waits until the elements that the CSS selector matches contain `words`.
    pub fn sees(&self, selector: &str, words: &str) {
        until(&format!("{words:?} in {selector}"), || {
            self.text(selector).contains(words).then_some(())
        });
    }

    /// Does something to the first element that matches, as soon as there is one. A live page may replace it meanwhile.
    fn act(&self, using: &str, value: &str, action: &str, body: &Value) {
        until(&format!("{action} on {value}"), || {
            let found = self
                .post("/element", json!({"using": using, "value": value}))
                .ok()?;
            self.post(
                &format!("/element/{}/{action}", found[ELEMENT].as_str()?),
                body.clone(),
            )
            .ok()
        });
    }

    /// Returns when `leave` has led to another page. Otherwise a test could read the text of the page that it leaves.
    fn turn_page(&self, leave: impl FnOnce()) {
        until("the page", || {
            self.run("return document.isLeft = true").as_bool()
        });
        leave();
        let is_new = "return !document.isLeft && document.readyState == 'complete'";
        until("the next page", || (self.run(is_new) == true).then_some(()));
    }

    /// Clicks the first button with this text, which stays on the page.
    pub fn press(&self, text: &str) {
        self.act(
            "xpath",
            &format!("(//a|//button)[normalize-space()={text:?}]"),
            "click",
            &json!({}),
        );
    }

    /// Clicks the first link or button with this text, and waits for the next page.
    pub fn click(&self, text: &str) {
        self.turn_page(|| self.press(text));
    }

    /// Types into the field that the CSS selector matches, presses Enter, and waits for the next page.
    pub fn submit(&self, selector: &str, text: &str) {
        self.turn_page(|| {
            self.act(
                "css selector",
                selector,
                "value",
                &json!({ "text": format!("{text}\n") }),
            )
        });
    }

    /// A command of Chrome's DevTools protocol.
    pub fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": command, "params": parameters}),
        )
        .unwrap()
    }

    /// Errors of scripts and violations of the content security policy since the last call.
    pub fn errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({"type": "browser"})).unwrap();
        log.as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["source"] != "network")
            .cloned()
            .collect()
    }

    /// Checks that the page fits a phone. With `KCTL_TEST_SCREENSHOTS=DIR`, also saves pictures of it there.
    pub fn look(&self, name: &str) {
        for (device, width, scheme) in [("phone", 375, "dark"), ("desktop", 1280, "light")] {
            let screen =
                json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
            self.devtools("Emulation.setDeviceMetricsOverride", screen);
            self.devtools(
                "Emulation.setEmulatedMedia",
                json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
            );
            let size = self
                .run("return [document.documentElement.scrollWidth, document.documentElement.scrollHeight]");
            assert!(
                size[0].as_u64().unwrap() <= width,
                "{name} is {} pixels wide on a {device}",
                size[0]
            );
            let is_cut = "return [...document.querySelectorAll('.scroll:has(.stack)')].some(e => e.scrollWidth > e.clientWidth)";
            assert_eq!(
                self.run(is_cut),
                false,
                "a list of {name} is cut off on a {device}"
            );

            if let Some(dir) = std::env::var_os("KCTL_TEST_SCREENSHOTS") {
                let clip = json!({"x": 0, "y": 0, "width": width, "height": size[1], "scale": 1});
                let shot = self.devtools(
                    "Page.captureScreenshot",
                    json!({"captureBeyondViewport": true, "clip": clip}),
                );
                let file = std::path::Path::new(&dir).join(format!("{name}-{device}.png"));
                fs::write(file, BASE64.decode(shot["data"].as_str().unwrap()).unwrap()).unwrap();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() && self.session.contains("/session/") {
            eprintln!(
                "--- the browser shows {}\n{}",
                self.run("return location.href"),
                self.text("body")
            );
        }
        let _gone = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        let _gone = self.driver.wait();
    }
}
