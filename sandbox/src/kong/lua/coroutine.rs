//! Runs the coroutine of a phase or a timer. `ngx.sleep` yields to Rust, and so blocks no worker.

use mlua::{MultiValue, Thread};

/// Limits `ngx.sleep`, so that its argument fits a `Duration`.
const MAX_SLEEP_SECS: f64 = 86_400.0;

/// How a coroutine of a phase stopped.
#[derive(Debug)]
pub enum CoroutineStop {
    /// It ran to its end.
    Finished(MultiValue),
    /// It ended the request.
    Exited,
    /// It wants to be resumed after this many seconds.
    Sleeping(f64),
    /// It threw.
    Failed(String),
}

/// Runs a coroutine to its next stop.
fn step(thread: &Thread, args: impl mlua::IntoLuaMulti) -> CoroutineStop {
    let values: MultiValue = match thread.resume(args) {
        Ok(values) => values,
        Err(error) => return CoroutineStop::Failed(error.to_string()),
    };
    if !thread.is_resumable() {
        return CoroutineStop::Finished(values);
    }

    // The coroutine has yielded, and its first value says why.
    let mut values = values.into_iter();
    let reason = values
        .next()
        .and_then(|value| value.as_string().map(mlua::LuaString::to_string_lossy));
    match reason.as_deref() {
        Some("sleep") => {
            let seconds = values
                .next()
                .and_then(|value| value.as_f64().or(value.as_i32().map(f64::from)));
            CoroutineStop::Sleeping(seconds.unwrap_or_default())
        }
        _ => CoroutineStop::Exited,
    }
}

/// Runs a coroutine to its end, sleeping where it sleeps.
pub(crate) async fn drive(thread: &Thread, args: impl mlua::IntoLuaMulti) -> CoroutineStop {
    let mut stop = step(thread, args);
    while let CoroutineStop::Sleeping(seconds) = stop {
        let seconds = seconds.clamp(0.0, MAX_SLEEP_SECS);
        tokio::time::sleep(std::time::Duration::from_secs_f64(seconds)).await;
        stop = step(thread, ());
    }
    stop
}
