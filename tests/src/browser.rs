//! Headless Chromium, driven through chromedriver's WebDriver API.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::wait::{deadline, record_observation};
use crate::web::block_on;
use crate::{skip, until};

/// The key under which WebDriver names an element.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";
/// Values of Chrome's content settings.
const SETTING_ALLOW: u8 = 1;
const SETTING_BLOCK: u8 = 2;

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
    session_url: String,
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
        // Create the value before its session, so that `drop` ends chromedriver after a panic.
        let mut browser = Self {
            driver,
            session_url: String::new(),
            _profile: profile,
        };

        let port = until("chromedriver to listen", || {
            let output = fs::read_to_string(&log).ok()?;
            let (_, rest) = output.split_once("successfully on port ")?;
            let (port, _) = rest.split_once('.')?;
            Some(port.to_owned())
        });
        browser.create_session(&port, scripts);
        Some(browser)
    }

    /// Makes chromedriver start Chromium.
    fn create_session(&mut self, port: &str, scripts: Scripts) {
        // Without the sandbox, because tests run as root. No name resolves, so the browser reaches
        // only loopback.
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            // Without a GPU, an animation keeps a processor busy.
            "--force-prefers-reduced-motion",
            "--no-proxy-server",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
            "--window-size=1280,900",
        ];
        let javascript = match scripts {
            Scripts::On => SETTING_ALLOW,
            Scripts::Off => SETTING_BLOCK,
        };
        let capabilities = json!({
            "acceptInsecureCerts": true,
            "goog:chromeOptions": {
                "args": arguments,
                "prefs": {"profile.managed_default_content_settings.javascript": javascript},
            },
            "goog:loggingPrefs": {"browser": "SEVERE"},
        });

        self.session_url = format!("http://127.0.0.1:{port}/session");
        let response = self
            .post("", json!({"capabilities": {"alwaysMatch": capabilities}}))
            .unwrap();
        let id = response["sessionId"].as_str().unwrap();
        self.session_url = format!("{}/{id}", self.session_url);
    }

    /// Sends a WebDriver command, and returns its value or its error.
    fn post(&self, path: &str, body: Value) -> Result<Value, Value> {
        block_on(async {
            let client = kctl_net::http::direct_client()
                .timeout(deadline())
                .build()
                .unwrap();
            let response = client
                .post(format!("{}{path}", self.session_url))
                .json(&body)
                .send()
                .await
                .unwrap();
            let is_success = response.status().is_success();
            let value = response.json::<Value>().await.unwrap()["value"].take();
            record_observation(if is_success {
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
    pub fn open_path(&self, path: &str) {
        self.open(&format!(
            "{}{path}",
            self.run_script("return location.origin").as_str().unwrap()
        ));
    }

    /// Runs a script in the page; `null` while the page is being replaced.
    pub fn run_script(&self, script: &str) -> Value {
        self.post("/execute/sync", json!({"script": script, "args": []}))
            .unwrap_or_default()
    }

    /// The text of all elements that the CSS selector matches, with single spaces.
    pub fn text(&self, selector: &str) -> String {
        let script = format!(
            "return [...document.querySelectorAll({selector:?})].map(e => e.textContent).join(' ')"
        );
        self.run_script(&script)
            .as_str()
            .unwrap_or_default()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Waits until the elements that the CSS selector matches contain `words`.
    pub fn wait_for_text(&self, selector: &str, words: &str) {
        until(&format!("{words:?} in {selector}"), || {
            self.text(selector).contains(words).then_some(())
        });
    }

    /// Sends `action` to the first element that matches. It retries, because the element may not
    /// exist yet, and a live page may replace it.
    fn act_on_element(&self, strategy: &str, selector: &str, action: &str, body: &Value) {
        until(&format!("{action} on {selector}"), || {
            let element = self
                .post("/element", json!({"using": strategy, "value": selector}))
                .ok()?;
            self.post(
                &format!("/element/{}/{action}", element[ELEMENT].as_str()?),
                body.clone(),
            )
            .ok()
        });
    }

    /// Calls `leave` and waits for the next page. Otherwise a test could still read the old one.
    fn navigate(&self, leave: impl FnOnce()) {
        // The next page is the first document without this mark.
        until("the page", || {
            self.run_script("return document.isLeft = true").as_bool()
        });
        leave();
        let is_new = "return !document.isLeft && document.readyState == 'complete'";
        until("the next page", || {
            (self.run_script(is_new) == true).then_some(())
        });
    }

    /// Clicks the first link or button with this text, without waiting for another page.
    pub fn click_in_page(&self, text: &str) {
        self.act_on_element(
            "xpath",
            &format!("(//a|//button)[normalize-space()={text:?}]"),
            "click",
            &json!({}),
        );
    }

    /// Clicks the first link or button with this text, and waits for the next page.
    pub fn click(&self, text: &str) {
        self.navigate(|| self.click_in_page(text));
    }

    /// Types into the field that the CSS selector matches, presses Enter, and waits for the next
    /// page.
    pub fn submit(&self, selector: &str, text: &str) {
        self.navigate(|| {
            self.act_on_element(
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
    pub fn take_errors(&self) -> Vec<Value> {
        let log = self.post("/se/log", json!({"type": "browser"})).unwrap();
        log.as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["source"] != "network")
            .cloned()
            .collect()
    }

    /// Checks that the page fits a phone. With `KCTL_TEST_SCREENSHOTS=DIR`, also saves pictures of
    /// it there.
    pub fn check_layout(&self, name: &str) {
        for (device, width, scheme) in [("phone", 360, "dark"), ("desktop", 1280, "light")] {
            let screen =
                json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
            self.devtools("Emulation.setDeviceMetricsOverride", screen);
            self.devtools(
                "Emulation.setEmulatedMedia",
                json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
            );
            let measure = "return [document.documentElement.scrollWidth, \
                document.documentElement.scrollHeight]";
            let size = self.run_script(measure);
            assert!(
                size[0].as_u64().unwrap() <= width,
                "{name} is {} pixels wide on a {device}",
                size[0]
            );
            // A list in a scrolling box can be too wide without widening the page.
            let is_cut = "return [...document.querySelectorAll('.scroll:has(.stack)')].some(e => \
                e.scrollWidth > e.clientWidth)";
            assert_eq!(
                self.run_script(is_cut),
                false,
                "a list of {name} is cut off on a {device}"
            );

            if device == "phone" {
                let off_screen = "return [...document.querySelectorAll('.word, .button')]\
                    .filter(e => e.getBoundingClientRect().right > innerWidth)\
                    .map(e => e.textContent)";
                assert_eq!(
                    self.run_script(off_screen),
                    json!([]),
                    "states or buttons of {name} are off the screen"
                );
            }

            if let Some(dir) = std::env::var_os("KCTL_TEST_SCREENSHOTS") {
                let clip = json!({"x": 0, "y": 0, "width": width, "height": size[1], "scale": 1});
                let screenshot = self.devtools(
                    "Page.captureScreenshot",
                    json!({"captureBeyondViewport": true, "clip": clip}),
                );
                fs::create_dir_all(&dir).unwrap();
                let file = std::path::Path::new(&dir).join(format!("{name}-{device}.png"));
                fs::write(
                    file,
                    BASE64.decode(screenshot["data"].as_str().unwrap()).unwrap(),
                )
                .unwrap();
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let has_session = self.session_url.contains("/session/");
        if std::thread::panicking() && has_session {
            eprintln!(
                "--- the browser shows {}\n{}",
                self.run_script("return location.href"),
                self.text("body")
            );
        }
        let _ = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        let _ = self.driver.wait();
    }
}
