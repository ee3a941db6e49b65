//! Serves the routes that plugins add to the Admin API with their `api.lua`.

use std::rc::Rc;

use axum::response::Response;

use super::crud::log_thrown;
use crate::kong::exchange::{Incoming, json_response};
use crate::kong::lua::{CoroutineStop, drive};
use crate::kong::node::WorkerState;
use crate::kong::proxy::LuaRequest;

/// Lets the plugins' `api.lua` answer; `None` when none of them knows the path.
pub(crate) async fn call(node: &Rc<WorkerState>, request: &Incoming) -> Option<Response> {
    let lua_request = LuaRequest::new(node, request, None).ok()?;
    let thread = node.engine.coroutine("api").ok()?;
    match drive(&thread, lua_request.table()).await {
        CoroutineStop::Finished(values) => {
            // The Lua side returns `false` if no plugin has a route for the path.
            let has_route = values
                .into_iter()
                .next()
                .and_then(|value| value.as_boolean())
                .unwrap_or(true);
            has_route.then(|| lua_request.response())
        }
        CoroutineStop::Failed(error) => {
            log_thrown(&error);
            Some(json_response(
                500,
                &serde_json::json!({"message": "An unexpected error occurred"}),
            ))
        }
        // The handler has answered. `drive` waits out each sleep, so it never returns `Sleeping`.
        CoroutineStop::Exited | CoroutineStop::Sleeping(_) => Some(lua_request.response()),
    }
}
