//! Runs the coroutine of a phase or a timer. `ngx.sleep` yields to Rust, and so blocks no worker.

use std::time::Duration;

use mlua::{MultiValue, Thread};

/// Limits `ngx.sleep`, so that its argument fits a `Duration`.
const MAX_SLEEP_SECS: f64 = 86_400.0;

/// How a coroutine of a phase stopped.
#[derive(Debug)]
pub enum CoroutineEnd {
    /// It ran to its end.
    Finished(MultiValue),
    /// It answered the request, with a call such as `ngx.exit`.
    Exited,
    /// It threw.
    Failed(String),
}

/// Runs a coroutine to its end, and waits whenever it calls `ngx.sleep`.
pub(crate) async fn run_to_end(thread: &Thread, args: impl mlua::IntoLuaMulti) -> CoroutineEnd {
    let mut resumed = thread.resume::<MultiValue>(args);
    loop {
        let values = match resumed {
            Ok(values) => values,
            Err(error) => return CoroutineEnd::Failed(error.to_string()),
        };
        if !thread.is_resumable() {
            return CoroutineEnd::Finished(values);
        }
        let Some(pause) = requested_sleep(values) else {
            return CoroutineEnd::Exited;
        };
        tokio::time::sleep(pause).await;
        resumed = thread.resume(());
    }
}

/// Reads what a coroutine has yielded: `"sleep", SECONDS`, or else `"exit"`, which gives `None`.
fn requested_sleep(yielded: MultiValue) -> Option<Duration> {
    let mut values = yielded.into_iter();
    let reason = values.next()?.as_string()?.to_string_lossy();
    if reason != "sleep" {
        return None;
    }
    let seconds = values
        .next()
        .and_then(|value| value.as_f64().or(value.as_i32().map(f64::from)))
        .unwrap_or_default();
    Some(Duration::from_secs_f64(seconds.clamp(0.0, MAX_SLEEP_SECS)))
}
